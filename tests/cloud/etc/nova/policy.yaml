# A guest's disk can be larger than the machine's only with a flavor that has no disk size.
"os_compute_api:servers:create:zero_disk_flavor": "role:member"
