"""The callers, as the identity headers that Keystone's middleware would set for them."""

OWNER = "owner"
MEMBER = "member,reader"
ADMIN = "admin,member,reader"
# Every generated rule allows this role, so that the test can create its objects under any policy.
SETUP_ROLE = "setup"


def identity(project, roles, more=None):
    headers = {"X-Identity-Status": "Confirmed", "X-User-Id": f"user-{project}", "X-Roles": roles}
    if project:
        headers["X-Project-Id"] = project
    return headers | (more or {})


def setup(project="setup"):
    """Returns the admin that creates and removes the test's objects."""
    return identity(project, f"{SETUP_ROLE},{ADMIN}")


SERVICE_TOKEN = {"X-Service-Identity-Status": "Confirmed", "X-Service-Roles": "service"}

CALLERS = {
    "admin": identity("operators", ADMIN),
    "owner": identity(OWNER, MEMBER),
    "owner-reader": identity(OWNER, "reader"),
    "owner-no-role": identity(OWNER, ""),
    "other": identity("other", MEMBER),
    "other-reader": identity("other", "reader"),
    "other-no-role": identity("other", ""),
    "other-with-service-token": identity("other", MEMBER, SERVICE_TOKEN),
    # These projects are members of every shared image, with the status that their name gives.
    "accepted": identity("accepted", MEMBER),
    "pending": identity("pending", MEMBER),
    "rejected": identity("rejected", MEMBER),
    "service": identity("service", "service"),
    "unscoped": identity(None, ""),
    "unscoped-with-roles": identity(None, MEMBER),
    "system-admin": identity(None, ADMIN, {"OpenStack-System-Scope": "all"}),
    "domain-member": identity(None, MEMBER, {"X-Domain-Id": "domain"}),
}
