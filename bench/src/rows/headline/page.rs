//! Writes saved results into `docs/performance.md` and `README.md`. Only the text between `<!-- begin NAME -->` and
//! `<!-- end NAME -->` is replaced.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context as _, Result, ensure};

use super::{Figure, boot_plot, fleet_plot, plot, results::Results, scale_plot};

const PAGE: &str = "docs/performance.md";
const README: &str = "README.md";

/// The row that `tests/cloud/run.sh bench` saves.
pub(super) const BOOTS: &str = "boots";

/// The beginning of the line that follows each table and names its build.
const BUILD_PREFIX: &str = "Builds: only ";

/// A reason to switch, which the README gives with one figure.
struct Reason {
    claim: &'static str,
    /// What the README calls the figure when it names its build.
    subject: &'static str,
    /// The beginning of the page's line that has the figure.
    line_start: &'static str,
}

const REASONS: [Reason; 3] = [
    Reason {
        claim: "[Cold boots](docs/nova.md) begin before the image has arrived, with an unpatched Nova.",
        subject: "boots",
        line_start: "| `boots` | Boot",
    },
    Reason {
        claim: "[Clones in Ceph](docs/ceph.md) work for qcow2 images too, and tenants see no change.",
        subject: "clones",
        line_start: "| A volume, once the raw copy exists |",
    },
    Reason {
        claim: "[The API](docs/performance.md#daily-work) is faster, even on Glance's own database.",
        subject: "the API",
        line_start: "| `glance` | Show an image |",
    },
];

/// Returns the name of the page's table that has the row `id`.
fn table_of(id: &str) -> &'static str {
    match id {
        BOOTS => BOOTS,
        "publish" | "glance" => "glance",
        "import" => "import",
        _ if id.starts_with("fleet-") => "fleet",
        _ if id.starts_with("scale-") => "scale",
        _ => "limits",
    }
}

/// Returns the lines that name the backend and the store of a table. They are written with its figures, so that a table
/// from an earlier run keeps its own description.
fn describe_setup(table: &str) -> &'static str {
    match table {
        BOOTS => "Glimpse uses its replicated registry, and Glance uses MariaDB.\n",
        "glance" => {
            "One node serves Glance's own MariaDB database and file store, beside that Glance, as after a switch.\n\
             Both use Keystone. The database's memory is not counted.\n"
        }
        "import" => "The database has 100,000 images, and the nodes use the replicated registry.\n",
        "limits" => {
            "One node uses the replicated registry, without authentication, and a file store unless the row names another.\n"
        }
        "scale" => {
            "The nodes use the replicated registry, and their own disks unless the row names S3. Connections use CUBIC.\n"
        }
        _ => "",
    }
}

/// Rewrites the pages of the repository at `root` with those of the rows `ids` that are saved. A
/// table without a saved row stays as it is.
pub(super) fn write(root: &Path, results: &Results, profile: &str, ids: &[&str]) -> Result<()> {
    ensure!(
        ids.iter().any(|id| results.contains(id)),
        "no row is saved for this binary"
    );
    let mut tables = BTreeMap::<&str, Vec<&str>>::new();
    for &id in ids {
        tables.entry(table_of(id)).or_default().push(id);
    }

    let mut page = fs::read_to_string(root.join(PAGE)).context(PAGE)?;
    let mut files = Vec::new();
    for (table, ids) in tables {
        let rows = load_rows(results, &ids)?;
        if rows.is_empty() {
            continue;
        }
        for id in ids.iter().filter(|id| !results.contains(id)) {
            println!("warning: the pages omit `{id}`, which is not saved for this binary");
        }

        let mut text = String::new();
        if table == "limits" {
            text += "![Each row's speed relative to its peer](performance.svg)\n\n";
            files.push(("docs/performance.svg", plot::draw(&rows)));
        } else if table == "scale" {
            text += "![Throughput against the number of nodes](scale-out.svg)\n\n";
            files.push(("docs/scale-out.svg", scale_plot::draw(&rows)));
        } else if table == "fleet" {
            text += "![The slowest boot against the number of hosts](fleet.svg)\n\n";
            files.push(("docs/fleet.svg", fleet_plot::draw(&rows)));
        } else if table == BOOTS {
            text += "![Boot times with Glance, with Glimpse, and on a host that has the image](boots.svg)\n\n";
            files.push(("docs/boots.svg", boot_plot::draw(&rows)));
        }
        text += Figure::TABLE_HEAD;
        text.extend(rows.iter().map(|(id, figure)| figure.table_line(id)));
        text += &format!(
            "\n{}{BUILD_PREFIX}{}, with profile `{profile}`, on {}.\n",
            describe_setup(table),
            results.version,
            results.processor
        );
        page = replace_part(&page, table, &text).context(PAGE)?;
    }

    let readme = fs::read_to_string(root.join(README)).context(README)?;
    let readme = replace_part(&readme, "figures", &summarize(&page)).context(README)?;
    files.extend([(PAGE, page), (README, readme)]);
    for (path, text) in files {
        fs::write(root.join(path), text)?;
    }
    Ok(())
}

/// Returns the README's figures: a table of the reasons to switch, and then each of their builds once. A reason whose
/// figure is not on the page is left out.
fn summarize(page: &str) -> String {
    let mut text = "| Reason to switch | Measure | Glimpse | Glance |\n".to_owned();
    text += "| --- | --- | ---: | ---: |\n";

    let mut subjects_by_build = BTreeMap::<&str, Vec<&str>>::new();
    for reason in &REASONS {
        if let Some((cells, build)) = find_figure(page, reason.line_start) {
            text += &format!("| {} | {} |\n", reason.claim, cells.join(" | "));
            let subjects = subjects_by_build.entry(build).or_default();
            subjects.push(reason.subject);
        }
    }

    text += "\n";
    for (build, subjects) in subjects_by_build {
        if subjects.len() == REASONS.len() {
            text += &format!("Build: {build}\n");
        } else {
            text += &format!("- Build for {}: {build}\n", subjects.join(" and "));
        }
    }
    text
}

/// Returns the measure, Glimpse's value and Glance's value from the first line that begins with `line_start`, and the
/// build that is named below it.
fn find_figure<'a>(page: &'a str, line_start: &str) -> Option<([&'a str; 3], &'a str)> {
    let mut lines = page.lines();
    let line = lines.find(|line| line.starts_with(line_start))?;
    let build = lines.find_map(|line| line.strip_prefix(BUILD_PREFIX))?;

    let (before, after) = line.split_once(" | Glance: ")?;
    let (glance, _) = after.split_once(" |")?;
    let mut cells = before.rsplit('|').map(str::trim);
    let glimpse = cells.next()?;
    let measure = cells.next()?;
    Some(([measure, glimpse, glance], build))
}

fn load_rows<'a>(results: &Results, ids: &[&'a str]) -> Result<Vec<(&'a str, Figure)>> {
    let mut rows = Vec::new();
    for &id in ids {
        rows.extend(results.load(id)?.into_iter().map(|figure| (id, figure)));
    }
    Ok(rows)
}

/// Returns the text before, between and after the markers of the part `name`.
fn split_at_part<'a>(page: &'a str, name: &str) -> Result<[&'a str; 3]> {
    let begin = format!("<!-- begin {name} -->");
    let end = format!("<!-- end {name} -->");
    let (before, rest) = page
        .split_once(&begin)
        .with_context(|| format!("{begin} is missing"))?;
    let (part, after) = rest
        .split_once(&end)
        .with_context(|| format!("{end} is missing"))?;
    Ok([before, part, after])
}

fn replace_part(page: &str, name: &str, text: &str) -> Result<String> {
    let [before, _, after] = split_at_part(page, name)?;
    Ok(format!(
        "{before}<!-- begin {name} -->\n\n{text}\n<!-- end {name} -->{after}"
    ))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::rows::headline::{Goal, rounds::Samples};

    /// Returns a directory with copies of the real pages, and empty results in it.
    fn copy_pages() -> (TempDir, Results) {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("docs")).unwrap();
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for page in [PAGE, README] {
            fs::copy(repository.join(page), root.path().join(page)).unwrap();
        }
        let results = Results {
            dir: root.path().to_owned(),
            version: "glimpse (commit 0123abcd)".to_owned(),
            processor: "2 cores of X".to_owned(),
        };
        (root, results)
    }

    fn read(root: &TempDir, page: &str) -> String {
        fs::read_to_string(root.path().join(page)).unwrap()
    }

    fn figure(unit: &str, first: f64, second: f64) -> Figure {
        let samples = Samples {
            first: vec![first],
            second: vec![second],
            peer: vec![100.0],
            baseline: Vec::new(),
        };
        Figure::new("Sample", unit, samples)
    }

    #[test]
    fn performance_page_shows_noise_and_goal_verdicts() {
        let (root, results) = copy_pages();
        let rate = |first, second| {
            figure("MB/s", first, second)
                .with_peer("nginx")
                .with_goal(Goal::AtLeast(0.9))
        };
        let figures = [
            rate(99.0, 101.0),
            rate(90.0, 110.0),
            rate(50.0, 50.0),
            rate(70.0, 90.0),
            figure("MiB", 0.0, 0.0).with_goal(Goal::AtMost(1.0)),
            figure("s", 400.0, 400.0)
                .with_peer("dump")
                .with_goal(Goal::AtMost(3.0)),
        ];
        results.save("upload", &figures).unwrap();
        write(root.path(), &results, "dist", &["upload"]).unwrap();
        let page = read(&root, PAGE);
        for expected in [
            "(commit 0123abcd), with profile `dist`, on 2 cores of X.",
            "| `upload` | Sample | 100 MB/s | nginx: 100 MB/s | 1.00 | 2.0 % | ≥ 0.9 | met | 1 |",
            "| 1.00 | 20.0 % | ≥ 0.9 | met, within noise |",
            "| 0.50 | 0.0 % | ≥ 0.9 | **missed** |",
            "| 0.80 | 25.0 % | ≥ 0.9 | **missed**, within noise |",
            "| 0.00 MiB |  |  | 0.0 % | ≤ 1 MiB | met |",
            "| 4.00 | 0.0 % | ≤ 3 | **missed** |",
            "| `boots` |",
        ] {
            assert!(page.contains(expected), "{expected}\n{page}");
        }
        let plot = read(&root, "docs/performance.svg");
        assert_eq!(plot.matches(">upload<").count(), 5);
        assert!(plot.contains(">0.25<"), "a longer time is a shorter bar");

        write(root.path(), &results, "dist", &["upload"]).unwrap();
        assert_eq!(read(&root, PAGE), page);
    }

    #[test]
    fn performance_pages_omit_results_from_other_processors() {
        let (root, mut results) = copy_pages();
        let boots = r#"{"processor": "2 cores of X", "figures": [{"what": "Boot", "unit": "s", "peer": "Glance",
            "goal": {"at_most": 0.33}, "samples": {"first": [1], "second": [1], "peer": [4], "baseline": []}}]}"#;
        fs::write(results.dir.join("boots.json"), boots).unwrap();
        for (processor, has_boots) in [("2 cores of Y", false), ("2 cores of X", true)] {
            results.processor = processor.to_owned();
            results.save("usage", &[figure("s", 1.0, 1.0)]).unwrap();
            write(root.path(), &results, "dist", &["usage", BOOTS]).unwrap();
            let page = read(&root, PAGE);
            let readme = read(&root, README);
            assert_eq!(
                page.contains("| Boot | 1.00 s | Glance: 4.00 s |"),
                has_boots
            );
            assert_eq!(readme.contains("| Boot | 1.00 s | 4.00 s |"), has_boots);
        }
    }

    #[test]
    fn boots_alone_are_plotted_as_three_bars() {
        let (root, results) = copy_pages();
        let boot = figure("s", 25.0, 25.0).with_peer("others");
        results.save(BOOTS, &vec![boot; 2]).unwrap();
        write(root.path(), &results, "dist", &[BOOTS]).unwrap();
        let plot = read(&root, "docs/boots.svg");
        assert_eq!(plot.matches("h480\"").count(), 2, "{plot}");
        assert_eq!(plot.matches("h120\"").count(), 1, "{plot}");
        assert!(read(&root, PAGE).contains("(boots.svg)"));
    }

    #[test]
    fn readme_has_the_three_figures_of_the_performance_page() {
        let (root, _) = copy_pages();
        let figures = summarize(&read(&root, PAGE));
        for reason in &REASONS {
            assert!(figures.contains(reason.claim), "{figures}");
        }

        let readme = read(&root, README);
        assert_eq!(replace_part(&readme, "figures", &figures).unwrap(), readme);
    }

    #[test]
    fn readme_names_each_build_once() {
        let page = "| `boots` | Boot | 1 s | Glance: 2 s | 0.5 |\n\
                    Builds: only B.\n\
                    | A volume, once the raw copy exists | 3 s | Glance: 6 s | 0.5 |\n\
                    Builds: only A.\n\
                    | `glance` | Show an image | 8/s | Glance: 4/s | 2 |\n\
                    Builds: only B.\n";
        let figures = summarize(page);

        let end = "| Show an image | 8/s | 4/s |\n\n\
                   - Build for clones: A.\n\
                   - Build for boots and the API: B.\n";
        assert!(figures.ends_with(end), "{figures}");

        let figures = summarize(&page.replace("only A.", "only B."));
        assert!(figures.ends_with("|\n\nBuild: B.\n"), "{figures}");
    }

    #[test]
    fn scale_rows_are_plotted_and_leave_other_tables_alone() {
        let (root, results) = copy_pages();
        let other_tables = || replace_part(&read(&root, PAGE), "scale", "").unwrap();
        let before = other_tables();
        for (id, rate) in [("scale-1", 10.0), ("scale-5", 50.0)] {
            results
                .save(id, &[figure("MB/s", rate, rate).with_peer("links")])
                .unwrap();
        }
        write(
            root.path(),
            &results,
            "dist",
            &["scale-1", "scale-5", "usage"],
        )
        .unwrap();
        assert!(read(&root, "docs/scale-out.svg").contains("72,285 320,185"));
        assert_eq!(other_tables(), before);
    }

    #[test]
    fn fleet_rows_are_plotted_with_hollow_projections() {
        let (root, results) = copy_pages();
        for (id, seconds) in [("fleet-1", 1.0), ("fleet-24", 10.0)] {
            let boot = figure("s", seconds, seconds).with_peer("others");
            results.save(id, &vec![boot; 3]).unwrap();
        }
        write(root.path(), &results, "dist", &["fleet-1", "fleet-24"]).unwrap();
        let plot = read(&root, "docs/fleet.svg");
        assert!(plot.contains("60,310 290,220") && plot.contains("60,130 290,130"));
        assert_eq!(plot.matches("r=\"4\" fill=\"white\"").count(), 2);
        assert!(read(&root, PAGE).contains("| `fleet-24` | Sample | 10.0 s |"));
    }

    #[test]
    fn benchmark_results_are_stored_per_binary() {
        let dir = tempfile::tempdir().unwrap();
        let open = |binary: &str| Results::open(dir.path(), Path::new(binary)).unwrap();
        open("/bin/true")
            .save("usage", &[figure("s", 1.0, 1.0)])
            .unwrap();
        assert!(open("/bin/true").contains("usage"));
        assert!(!open("/bin/bash").contains("usage"));
    }

    #[test]
    fn missing_results_or_markers_leave_the_page_unchanged() {
        let (root, results) = copy_pages();
        let before = read(&root, PAGE);
        assert!(write(root.path(), &results, "dist", &["usage"]).is_err());
        results.save("usage", &[figure("s", 1.0, 1.0)]).unwrap();
        fs::write(root.path().join(README), "<!-- begin figures -->").unwrap();
        let error = write(root.path(), &results, "dist", &["usage"]).unwrap_err();
        assert_eq!(
            format!("{error:#}"),
            "README.md: <!-- end figures --> is missing"
        );
        assert_eq!(read(&root, PAGE), before);
    }
}
