"""One history: years with Glance, the switch, work with Glimpse, and the return to Glance."""

import json
import re
from collections.abc import Callable, Iterable

import disks
import edits
from accepted import Accepted
from cloud import RETENTION_DAYS, Cloud, Image
from compare import ABSENT, walk
from lab import until
from observe import View, download, download_range, observe
from programs import Glance, Node
from rig.waiting import Failure
from work import DATA, Failed, Work

WITH_DATA = ("active", "deactivated")
# Findings of `registry unmigrate` that no history deserves.
OUT_OF_REACH = ("files_elsewhere", "files_in_data_dir", "own_store", "staged_data", "triggers", "unchecked")


class History:
    def __init__(self, cloud: Cloud, releases: Callable[[int], Glance], node: Node, accepted: Accepted) -> None:
        self.cloud, self.releases, self.node, self.accepted = cloud, releases, node, accepted
        self.plan, self.random = cloud.plan, cloud.random
        self.glance = releases(self.plan.release)
        self.step = "before"
        # For each mismatch, the images that have it.
        self.mismatches: dict[str, list[str]] = {}
        # IDs of the images that operations have changed since the switch, and of those whose data may go.
        self.changed: set[str] = set()
        self.expired: set[str] = set()

    def run(self) -> None:
        self.build_past()
        with self.cloud.database.undoing_changes(), self.glance.serving(self.cloud.etc, self.cloud.port):
            before = self.observe_glance()
        for image in self.cloud.images:
            if self.cloud.status(image) in WITH_DATA:
                image.readable = before[image.id].get("download") == "served"
        contents = self.cloud.contents()

        self.step = "switched"
        warnings = self.switch()
        with self.node.serving(crash=self.plan.node_crashes):
            self.compare_switched(before, warnings)
            self.run_reaper()
            contents = self.check_nothing_lost(contents)

            self.step = "worked"
            work = Work(self.cloud, self.plan.release)
            self.work_on(work)
            contents |= self.cloud.contents()
            self.delete_some(work, self.having_status(*WITH_DATA), 3)
            worked = observe(self.cloud)
            self.check_data(worked, "download")
            self.run_reaper()
            self.check_report()
            if self.plan.node_crashes:
                self.interrupt(work)
        work.hang_up()
        contents = self.check_nothing_lost(contents)

        self.step = "returned"
        self.command("registry", "unmigrate", "--yes")
        self.go_back(before, worked, contents)

    # Reports.

    def report(self, image: Image | None, field: str, expected: str, found: str) -> None:
        """Records a mismatch, unless differences.toml lists it."""
        events = " ".join(image.events) if image else ""
        if self.accepted.take(self.step, f"{self.plan}: {events}", 0, (field, expected, found)):
            return
        images = self.mismatches.setdefault(f"{self.step}: {field}: expected {expected}, found {found}", [])
        if image:
            urls = [edits.location_url(self.cloud, row) for row in self.cloud.database.locations(image.id)]
            images.append(f"{image.id} ({events}) at {urls}")

    def compare(self, expected: View, found: View, skip: Iterable[str] = (), prefix: str = "") -> None:
        images = {image.id: image for image in self.cloud.images}
        for image_id in sorted({*expected, *found} - set(skip)):
            theirs, ours = expected.get(image_id, {}), found.get(image_id, {})
            reported = set()
            for route in sorted({*theirs, *ours}, reverse=True):
                if route == "md5" and theirs.get("download") != ours.get("download"):
                    continue
                differences: list[tuple[str, str, str]] = []
                walk("", theirs.get(route, ABSENT), ours.get(route, ABSENT), differences)
                for field, left, right in differences:
                    # A list usually repeats the differences of the record.
                    if not field or (field, left, right) not in reported:
                        self.report(images.get(image_id), prefix + route + field, left, right)
                    reported.add((field, left, right))

    def perform(self, operation: Callable[[Image], None], image: Image) -> None:
        image.events.append(f"{operation.__name__}@{self.step}")
        if self.step != "before":
            self.changed.add(image.id)
        try:
            operation(image)
        except (Failed, Failure, TimeoutError) as error:
            self.report(image, operation.__name__, "success", str(error))

    def command(self, *words: str) -> str:
        code, output = self.node.run(*words)
        if code != 0:
            self.report(None, " ".join(words), "exit code 0", f"{code}: {output.strip()[-1500:]}")
        return output

    # Work that both services do.

    def having_status(self, *statuses: str) -> list[Image]:
        return [image for image in self.cloud.images if self.cloud.status(image) in statuses]

    def sample(self, images: list[Image], count: int) -> list[Image]:
        return self.random.sample(images, min(count, len(images)))

    def add_images(self, work: Work, count: int) -> None:
        for way in self.random.sample(work.ways_to_fill(), count):
            self.perform(way, work.create())

    def change_some(self, work: Work, images: list[Image], count: int) -> None:
        for image in self.sample([image for image in images if work.can_copy(image)], 1):
            self.perform(work.copy_image, image)
        for _ in range(count if images else 0):
            operation = self.random.choice([work.share, work.share, work.edit, work.toggle_activation])
            self.perform(operation, self.random.choice(images))

    def delete_some(self, work: Work, images: list[Image], count: int) -> None:
        for image in self.sample(images, count):
            self.perform(work.delete, image)
            if not self.plan.delayed_delete and self.cloud.status(image) == "deleted":
                self.expired.add(image.id)

    # The steps.

    def build_past(self) -> None:
        """Two periods, each ended by a crash. An upgrade and the move to several stores come between them."""
        cloud = self.cloud
        odd = self.random.sample(sorted(edits.FOR_ANY_STORE), 6) + self.sample_of_store_edits()
        odd += self.random.sample(sorted(disks.REFUSED_TODAY), 2)
        self.random.shuffle(odd)

        to_edit: dict[str, Image] = {}
        for period, release in enumerate((self.plan.first_release, self.plan.release)):
            glance, work = self.releases(release), Work(cloud, release)
            cloud.multi_store |= period == 1 and self.plan.layout == "moved"
            cloud.write_files(glance.venv)
            with glance.serving(cloud.etc, cloud.port):
                self.add_images(work, 3)
                ordinary = [image for image in self.having_status(*WITH_DATA) if image not in to_edit.values()]
                self.change_some(work, ordinary, 3)
                self.delete_some(work, ordinary, 1 + period)
                to_edit |= {name: self.upload_for_edit(work, name) for name in odd[period::2]}
                self.leave_unfinished(work, period)
            work.hang_up()

        for name, image in to_edit.items():
            self.apply_edit(name, image)
        self.age_deletions()

    def sample_of_store_edits(self) -> list[str]:
        return self.random.sample(sorted(edits.FOR_STORE[self.plan.kind]), 2)

    def upload_for_edit(self, work: Work, name: str) -> Image:
        """No release inspects the format `ami`, so any data can be stored under it, and relabelled later."""
        if name in disks.REFUSED_TODAY:
            image = work.create(disks.REFUSED_TODAY[name][1](self.random), disk_format="ami", container_format="ami")
        elif name == "upper_case_id":
            image = work.create(id=self.cloud.new_id().upper())
        else:
            image = work.create()
        work.call(image.owner, "PUT", f"/images/{image.id}/file", image.data, **DATA)
        image.events.append(name)
        return image

    def apply_edit(self, name: str, image: Image) -> None:
        if name in disks.REFUSED_TODAY:
            disk_format = disks.REFUSED_TODAY[name][0]
            self.cloud.database.update("images", image.id, disk_format=disk_format, container_format="bare")
        else:
            (edits.FOR_ANY_STORE | edits.FOR_STORE[self.plan.kind])[name](self.cloud, image)

    def leave_unfinished(self, work: Work, period: int) -> None:
        if period == 0:
            work.create().events.append("created@before")
        else:
            self.perform(work.stage, work.create())
        self.interrupt(work)

    def interrupt(self, work: Work) -> None:
        interruption = self.random.choice([work.interrupted_upload, work.interrupted_stage, work.interrupted_import])
        self.perform(interruption, work.create(self.random.randbytes(300_000), disk_format="raw"))

    def age_deletions(self) -> None:
        """Of the delayed deletions, one is past the retention, and the others are not."""
        ages = [1, RETENTION_DAYS + 1, RETENTION_DAYS - 1]
        for image, days in zip(self.having_status("pending_delete"), ages, strict=False):
            edits.backdate_deletion(self.cloud, image, days)
            image.events.append(f"deleted_{days}_days_ago")
            if days > RETENTION_DAYS:
                self.expired.add(image.id)

    def observe_glance(self) -> View:
        """Also notes which images Glance rewrites when it reads them."""
        rows = {image.id: self.cloud.database.locations(image.id) for image in self.cloud.images}
        view = observe(self.cloud)
        for image in self.cloud.images:
            if self.cloud.database.locations(image.id) != rows[image.id]:
                image.events.append(f"rewritten_on_read@{self.step}")
        return view

    def switch(self) -> str:
        """Prepares the database and returns the output of `check`. Like an operator, it accepts any refusal."""
        self.command("glance-manage", "db_sync")
        code, output = self.node.run("check")
        if code != 0:
            for line in output.splitlines():
                # To `check`, an import that was interrupted a moment ago is still running.
                if not line.startswith(("note", "warning", "error    imports:")):
                    self.report(None, "check", "no refusal", line)
            names = re.findall(r'add "(.+?)" to accept_lost', output)
            with (self.cloud.etc / "glance-api.conf").open("a") as config:
                config.write(f"[glimpse]\naccept_lost = {', '.join(names)}\n")
        return output

    def compare_switched(self, before: View, warnings: str) -> None:
        # Glance serves ranges only from some stores, so they are compared with its whole downloads. The first request
        # for an image is for a range, for all of its data, or for its record.
        served = [image for image in self.having_status(*WITH_DATA) if image.readable]
        self.check_ranges(served[::3])
        for image in served[1::3]:
            if (result := download(self.cloud, image)["download"]) != "served":
                self.report(image, "first download", "served", result)
        switched = observe(self.cloud)
        self.compare(before, switched)
        self.check_ranges([image for image in served[1::3] if switched[image.id].get("download") == "served"])

        for image in self.having_status(*WITH_DATA):
            named = [line for line in warnings.splitlines() if image.id.lower() in line.lower()]
            if switched[image.id].get("download") != "served":
                if not named:
                    self.report(image, "check", "a warning that names the image", "none")
            elif any("cannot be served" in line for line in named):
                self.report(image, "check", "no false alarm", " ".join(named))

    def check_ranges(self, images: list[Image]) -> None:
        for image in images:
            if image.data and (result := download_range(self.cloud, image)) != "served":
                self.report(image, "range", "served", result)

    def work_on(self, work: Work) -> None:
        self.finish_images(work)
        self.add_images(work, 3)
        self.change_some(work, self.having_status(*WITH_DATA), 6)
        self.perform(work.stage, work.create())
        for image in self.sample(self.having_status("saving", "importing"), 1):
            self.perform(work.delete, image)

    def finish_images(self, work: Work) -> None:
        """Gives data to the images that the other service has created or staged."""
        for image in self.having_status("queued", "uploading"):
            if image.events[-1].startswith("created@"):
                self.perform(work.upload, image)
            elif image.events[-1].startswith("stage@"):
                self.perform(work.import_staged, image)

    def run_reaper(self) -> None:
        self.command("worker", "run", "reaper")
        until("the reaper", self.node.reaper_is_idle)

    def check_report(self) -> None:
        """Everything is in Glance's own stores, so no readable image may be reported as out of Glance's reach."""
        output = self.node.run("registry", "unmigrate", "--output", "json")[1]
        if '"findings"' not in output:
            self.report(None, "registry unmigrate", "a report", output.strip())
            return
        for finding in json.JSONDecoder().raw_decode(output, output.index("{"))[0]["findings"]:
            if finding["kind"] not in OUT_OF_REACH:
                continue
            for subject in finding["subjects"] or [finding["problem"]]:
                image = self.image_of(subject)
                if not image or image.readable:
                    self.report(image, "registry unmigrate", f"no {finding['kind']}", subject)

    def check_data(self, view: View, field: str) -> None:
        """Two services could agree on a failure, so downloads are also compared with the data that was sent."""
        for image in self.having_status(*WITH_DATA):
            result = view[image.id].get("download", ABSENT)
            if image.readable and image.id in self.changed and result != "served":
                self.report(image, field, "served", result)

    def image_of(self, name: str) -> Image | None:
        return next((image for image in self.cloud.images if image.id.lower() in name.lower()), None)

    def expired_objects(self, names: Iterable[str]) -> dict[str, Image]:
        """Returns those objects that a location of an expired image refers to, each with that image."""
        rows = self.cloud.database.run("select * from image_locations")
        images = {image.id: image for image in self.cloud.images if image.id in self.expired}
        found = {}
        for row in rows:
            if row["image_id"] in images:
                parts = edits.location_url(self.cloud, row).split("/")
                for name in names:
                    # The name of a segment in Swift is that of its object, and a suffix.
                    if re.sub(r"-\d{5}$", "", name.split("/")[1]) in parts:
                        found[name] = images[row["image_id"]]
        return found

    def check_nothing_lost(self, earlier: dict[str, int]) -> dict[str, int]:
        """Compares the stores with their earlier contents, and returns what they contain now."""
        now, expired = self.cloud.contents(), self.expired_objects(earlier)
        for name, size in earlier.items():
            image = self.image_of(name)
            if (
                name.startswith("staging/")
                and image
                and self.cloud.status(image) in (*WITH_DATA, "pending_delete", "deleted")
            ):
                continue
            if name not in expired and now.get(name) != size:
                self.report(image, f"object {name}", f"{size} bytes", f"{now[name]} bytes" if name in now else ABSENT)
        return now

    def go_back(self, before: View, worked: View, contents: dict[str, int]) -> None:
        cloud, work = self.cloud, Work(self.cloud, self.plan.release)
        self.glance.scrub(cloud.etc)
        self.check_nothing_stranded(self.check_nothing_lost(contents))
        retained = [image for image in self.having_status("pending_delete") if image.id not in self.expired]

        with self.glance.serving(cloud.etc, cloud.port):
            returned = self.observe_glance()
            self.compare(returned, worked, skip={image.id for image in cloud.images} - set(worked))
            self.compare(before, returned, skip=self.changed, prefix="untouched ")
            self.check_data(returned, "download from Glance")

            self.finish_images(work)
            stored_by_node = [image for image in self.having_status(*WITH_DATA) if "@worked" in image.events[0]]
            self.change_some(work, stored_by_node, 1)
            for image in self.sample(stored_by_node, 1):
                self.perform(work.delete, image)
        self.check_restores(retained)

    def check_nothing_stranded(self, contents: dict[str, int]) -> None:
        """The data of an image that the node has deleted must not stay for ever."""
        for name, image in self.expired_objects(contents).items():
            if image.readable and image.id in self.changed:
                self.report(image, f"stranded {name}", ABSENT, f"{contents[name]} bytes")

    def check_restores(self, images: list[Image]) -> None:
        """Glance can restore and serve each image that either service has deleted within the retention."""
        if not images:
            return
        self.glance.scrub(self.cloud.etc, *(image.id for image in images))
        # The scrubber restores only the image's own row, and leaves its locations to the operator.
        for image in images:
            for row in self.cloud.database.locations(image.id):
                self.cloud.database.update("image_locations", row["id"], status="active", deleted=False)
        with self.glance.serving(self.cloud.etc, self.cloud.port):
            for image in images:
                result = download(self.cloud, image)["download"]
                if image.readable and result != "served":
                    self.report(image, "download after a restore", "served", result)
