"""What the Python suites share. Each has a link to this package, which needs only the standard library."""
