//! The `import` and `convert` benchmarks: a `web-download` of a large image, without and with conversion to raw. Both
//! services use Keystone, because Glance cannot create a task without a project.

use std::{path::Path, process::Command, time::Instant};

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    glance::Glance,
    glimpse::Glimpse,
    keystone::Keystone,
    process,
    row::{PassCriterion, Row},
    web::HttpServer,
};

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected("import") && !options.is_row_selected("convert") {
        return Ok(());
    }
    let object = super::super::object_file(options)?;
    let nginx = HttpServer::nginx(&options.dir, &options.dir.join("www"))?;
    let keystone = Keystone::start(options)?;
    let peers = (&nginx, &keystone);
    if options.is_row_selected("import") {
        let what = "web-download to active, reference";
        measure_import(options, peers, "import", what, "object", 3.0, rows)?;
    }
    if options.is_row_selected("convert") {
        process::install("qemu-img", &["qemu-utils"])?;
        let qcow2 = object.with_extension("qcow2");
        convert(&object, &qcow2)?;
        let what = "import of qcow2 converted to raw, reference";
        measure_import(options, peers, "convert", what, "object.qcow2", 1.2, rows)?;
    }
    Ok(())
}

fn convert(from: &Path, to: &Path) -> Result<()> {
    process::run(
        Command::new("qemu-img")
            .args(["convert", "-f", "raw", "-O", "qcow2"])
            .arg(from)
            .arg(to),
    )
}

fn measure_import(
    options: &Options,
    (nginx, keystone): (&HttpServer, &Keystone),
    id: &'static str,
    what: &str,
    object: &str,
    bar: f64,
    rows: &mut Vec<Row>,
) -> Result<()> {
    let converts = id == "convert";
    let plugin = if converts {
        "image_conversion"
    } else {
        "no_op"
    };
    let data = super::super::fresh_data_dir(options, "glimpse-import")?;
    let settings = format!(
        "[import]\nmethods = [\"web-download\"]\nplugins = [\"{plugin}\"]
[import.uri_filter]\nallowed_hosts = [\"127.0.0.1\"]\nallowed_ports = []\n{}",
        keystone.glimpse_settings()
    );
    let ours = Glimpse::start_with(options, &data, &settings)?;
    let settings = format!(
        "[import_filtering_opts]\nallowed_hosts = [127.0.0.1]\nallowed_ports = []
[image_import_opts]\nimage_import_plugins = ['{plugin}']\n[image_conversion]\noutput_format = raw\n{}",
        keystone.glance_settings()
    );
    let peer = options.start_peer("Glance", || {
        Glance::start_with(&options.dir, &settings, "{}\n")
    });
    let url = format!("http://127.0.0.1:{}/{object}", nginx.api.port);
    let once = |api: Api| -> Result<f64> {
        let format = if converts { "qcow2" } else { "raw" };
        let image = api.create_as("import", format)?;
        let begin = Instant::now();
        api.web_download(&image, &url)?;
        let seconds = begin.elapsed().as_secs_f64();
        api.delete(&image)?;
        Ok(options.object_bytes() as f64 / 1e6 / seconds)
    };
    let mut we = Vec::new();
    let mut they = Vec::new();
    for _ in options.each_round() {
        we.push(once(keystone.with_admin_token(ours.api)?)?);
        if let Some(peer) = &peer {
            they.push(once(keystone.with_admin_token(peer.api)?)?);
        }
    }
    rows.push(Row::new(
        id,
        what.to_owned(),
        "MB/s",
        &we,
        &they,
        PassCriterion::AtLeast(bar),
    ));
    Ok(())
}
