"""What a service shows of a cloud: lists, records, members, tasks and downloads."""

from typing import Any

from cloud import Cloud, Image
from wire import Answer
from work import send

# For each image ID, what each route returned for it.
View = dict[str, dict[str, Any]]
LISTS = [("operator", "os_hidden=false"), ("operator", "os_hidden=true"), ("alpha", "member_status=accepted")]


def document(answer: Answer) -> Any:
    return answer.json() if answer.status == 200 else f"status {answer.status}"


def normalize(record: Any) -> Any:
    """Sorts the tags, which have no order."""
    if isinstance(record, dict):
        record["tags"].sort()
    return record


def outcome(answer: Answer, status: int, data: bytes) -> str:
    """Services report unreadable data in many ways, which all mean the same to a client."""
    if answer.status == status:
        return "served" if answer.body == data else "wrong data"
    return f"status {answer.status}" if answer.status in (204, 403) else "fails"


def download(cloud: Cloud, image: Image) -> dict[str, str]:
    answer = send(cloud, "operator", "GET", f"/images/{image.id}/file")
    result = outcome(answer, 200, image.data)
    return {"download": result} | ({"md5": answer.headers.get("content-md5", "")} if result == "served" else {})


def download_range(cloud: Cloud, image: Image) -> str:
    first, last = len(image.data) // 3, len(image.data) // 2
    answer = send(cloud, "operator", "GET", f"/images/{image.id}/file", Range=f"bytes={first}-{last}")
    return outcome(answer, 206, image.data[first : last + 1])


def observe(cloud: Cloud) -> View:
    view: View = {}
    with_tasks = {row["image_id"] for row in cloud.database.run("select image_id from tasks")}
    for image in cloud.images:
        path = f"/images/{image.id}"
        record = normalize(document(send(cloud, "operator", "GET", path)))
        view[image.id] = seen = {"record": record}
        if not isinstance(record, dict):
            continue
        if record["visibility"] == "shared":
            members = document(send(cloud, "operator", "GET", f"{path}/members"))
            seen["members"] = {m["member_id"]: m for m in members["members"]} if isinstance(members, dict) else members
        if image.id in with_tasks:
            tasks = document(send(cloud, "operator", "GET", f"{path}/tasks"))
            seen["tasks"] = {task["id"]: task for task in tasks["tasks"]} if isinstance(tasks, dict) else tasks
        seen |= download(cloud, image)

    # The lists come last, because Glance repairs a location only when it shows a single image.
    ids = {image.id.lower(): image.id for image in cloud.images}
    for user, query in LISTS:
        page = document(send(cloud, user, "GET", f"/images?visibility=all&limit=1000&{query}"))
        if not isinstance(page, dict):
            raise RuntimeError(f"the list of {user} with {query} returned {page}")
        for record in page["images"]:
            view.setdefault(ids.get(record["id"], record["id"]), {})[f"list of {user}"] = normalize(record)
    return view
