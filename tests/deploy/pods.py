"""Runs Kubernetes pod specifications with Podman, on the host's network."""

import shlex
import uuid

from hosts import GLANCE_IMAGE, VENV


def create_volumes(host, pod, files):
    """Returns the directory of each volume. `files` has the contents of the secrets and config maps."""
    directories = {}
    for volume in pod["volumes"]:
        directory = f"/var/lib/containers/pods/{volume['name'] if 'persistentVolumeClaim' in volume else uuid.uuid4()}"
        if "secret" in volume or "configMap" in volume:
            directory = f"/etc/pods/{uuid.uuid4()}"
            for name, text in files.items():
                host.write(f"{directory}/{name}", text, 0o555)
        host.run(f"mkdir -p -m {777 if 'emptyDir' in volume else 755} {directory}")
        directories[volume["name"]] = directory
    return directories


def run_pod(host, pod, files, name=None):
    """Runs the containers in turn. If the pod has a `name`, its main container stays running under that name."""
    directories = create_volumes(host, pod, files)
    for container in pod.get("initContainers", []) + pod["containers"]:
        security = pod.get("securityContext", {}) | container.get("securityContext", {})
        options = ["--network=host", f"--hostname=pod-{uuid.uuid4().hex[:8]}", "--entrypoint="]
        options += ["--detach", f"--name={name}"] if name and container in pod["containers"] else ["--rm"]
        options += [f"--env={it['name']}={it['value']}" for it in container.get("env", [])]
        if "runAsUser" in security:
            options += [f"--user={security['runAsUser']}"]
        if security.get("readOnlyRootFilesystem"):
            options += ["--read-only", "--read-only-tmpfs=false"]
        if security.get("allowPrivilegeEscalation") is False:
            options += ["--security-opt=no-new-privileges"]
        if container["image"] == GLANCE_IMAGE:
            # OpenStack-Helm's image of Glance has another user ID than Kolla's.
            host.write("/etc/pods/passwd", "root:x:0:0::/:/bin/sh\nglance:x:42424:42424::/tmp:/bin/sh\n")
            options += ["-v/etc/pods/passwd:/etc/passwd:ro", f"-v{VENV}:{VENV}:ro", "--env=UWSGI_PLUGINS=python3"]

        for mount in container["volumeMounts"]:
            source = f"{directories[mount['name']]}/{mount.get('subPath', '')}"
            options += [f"-v{source}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"]
        host.run(shlex.join(["podman", "run", *options, container["image"], *container["command"]]))
