//! Writes saved results into `docs/performance.md` and `README.md`. Only the text between `<!-- begin NAME -->` and
//! `<!-- end NAME -->` is replaced.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};

use super::{Figure, plot, results::Results};

const PAGE: &str = "docs/performance.md";
const README: &str = "README.md";

/// The row that `tests/cloud/run.sh bench` saves.
const BOOTS: &str = "boots";
const README_ROWS: [&str; 4] = [BOOTS, "upload", "cold-rbd", "ranges"];

/// Rewrites the pages of the repository at `root` with the boots and with those of the rows `ids` that are saved.
pub(super) fn write(root: &Path, results: &Results, profile: &str, ids: &[&str]) -> Result<()> {
    let rows = load_rows(results, ids)?;
    ensure!(!rows.is_empty(), "no row is saved for this binary");
    for id in ids
        .iter()
        .chain(&[BOOTS])
        .filter(|id| !results.contains(id))
    {
        println!("warning: the pages omit `{id}`, which is not saved for this binary");
    }
    let build = format!(
        "Builds: only {}, with profile `{profile}`, on {}.\n",
        results.version, results.processor
    );
    let plotted = format!(
        "![Each row's speed relative to its peer](performance.svg)\n\n{}",
        format_table(&rows)
    );
    let boots = format_table(&load_rows(results, &[BOOTS])?);
    let mut page = fs::read_to_string(root.join(PAGE)).context(PAGE)?;
    for (name, text) in [("build", build), ("rows", plotted), ("boots", boots)] {
        page = replace_part(&page, name, &text).context(PAGE)?;
    }

    let mut summary = "| Measure | Glimpse | Compared with |\n| --- | ---: | --- |\n".to_owned();
    for (_, figure) in load_rows(results, &README_ROWS)? {
        summary += &format!("| {} |\n", figure.summary_cells());
    }
    summary += &format!("\nProfile `{profile}`, on {}.\n", results.processor);
    let readme = fs::read_to_string(root.join(README)).context(README)?;
    let readme = replace_part(&readme, "figures", &summary).context(README)?;

    fs::write(root.join("docs/performance.svg"), plot::draw(&rows))?;
    fs::write(root.join(PAGE), page)?;
    Ok(fs::write(root.join(README), readme)?)
}

fn load_rows<'a>(results: &Results, ids: &[&'a str]) -> Result<Vec<(&'a str, Figure)>> {
    let mut rows = Vec::new();
    for &id in ids {
        rows.extend(results.load(id)?.into_iter().map(|figure| (id, figure)));
    }
    Ok(rows)
}

fn format_table(rows: &[(&str, Figure)]) -> String {
    if rows.is_empty() {
        return "Not measured with this build.\n".to_owned();
    }
    let mut table = Figure::TABLE_HEAD.to_owned();
    table.extend(rows.iter().map(|(id, figure)| figure.table_line(id)));
    table
}

fn replace_part(page: &str, name: &str, text: &str) -> Result<String> {
    let begin = format!("<!-- begin {name} -->");
    let end = format!("<!-- end {name} -->");
    let (before, rest) = page
        .split_once(&begin)
        .with_context(|| format!("{begin} is missing"))?;
    let (_, after) = rest
        .split_once(&end)
        .with_context(|| format!("{end} is missing"))?;
    Ok(format!("{before}{begin}\n\n{text}\n{end}{after}"))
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
            "Not measured with this build.",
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
        for (processor, has_boots) in [("2 cores of X", true), ("2 cores of Y", false)] {
            results.processor = processor.to_owned();
            results.save("usage", &[figure("s", 1.0, 1.0)]).unwrap();
            write(root.path(), &results, "dist", &["usage"]).unwrap();
            for page in [PAGE, README] {
                assert_eq!(
                    read(&root, page).contains("| Boot | 1.00 s | Glance: 4.00 s |"),
                    has_boots
                );
            }
        }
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
