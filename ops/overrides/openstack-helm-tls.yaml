# Pass this file after openstack-helm.yaml if your chart runs nginx in the API's pod because of `manifests.certificates`,
# as that of release 2026.1 does with its tls.yaml (docs/deploy.md). The API then listens only on the pod's loopback
# address, and the chart's own probes need a Python library that Glimpse's image lacks.
pod:
  probes:
    api:
      glance-api:
        readiness:
          params:
            exec:
              command: [healthcheck_curl, "http://127.0.0.1:9292/healthcheck"]
        liveness:
          params:
            # Kubernetes refuses a probe with two actions.
            httpGet: null
            exec:
              command: [healthcheck_curl, "http://127.0.0.1:9292/versions"]
