# Runs Glimpse as OpenStack-Ansible's unit glance-api (docs/deploy.md). Install Glimpse's package on the hosts of the
# group glance_api, and copy this file to /etc/openstack_deploy/user_glimpse.yml.
#
# The role still writes Glance's and uWSGI's files, and Glimpse reads them at each start. If you already set this
# variable, merge the two values.
glance_api_init_overrides:
  Service:
    Type: notify
    Environment: OS_GLIMPSE__UWSGI_FILE=/etc/uwsgi/glance-api.ini
    ExecStartPre: /usr/bin/glimpse glance-manage db_sync
    ExecStart: /usr/bin/glimpse serve --config /etc/glance/glance-api.conf
    ExecReload: /usr/bin/glimpse reload --config /etc/glance/glance-api.conf
    LimitNOFILE: 65536
    LimitMEMLOCK: infinity
