//! Health checks and the status page work through what stands in front of them.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use biha_cluster_tests::browser::Browser;
use biha_cluster_tests::http::{self, ask, with_http};
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Where nginx listens. The scenario has a network namespace of its own.
const PROXY: &str = "127.0.0.1:8080";

/// nginx with its defaults, in front of a node that has a folder of its own there. It is one process, which ends with the scenario.
const CONFIGURATION: &str = "daemon off;
master_process off;
pid DIRECTORY/nginx.pid;
error_log DIRECTORY/nginx.log;
events {}
http {
    access_log DIRECTORY/nginx.access;
    client_body_temp_path DIRECTORY/nginx.client_body;
    proxy_temp_path DIRECTORY/nginx.proxy;
    fastcgi_temp_path DIRECTORY/nginx.fastcgi;
    uwsgi_temp_path DIRECTORY/nginx.uwsgi;
    scgi_temp_path DIRECTORY/nginx.scgi;
    server {
        listen PROXY;
        location /db1/ { proxy_pass http://NODE/; }
    }
}
";

/// A page that is open meanwhile shows the node again by itself, though nginx has answered with an error.
#[test]
fn the_status_page_comes_back_behind_nginx() {
    let name = test_name!();
    let (nginx, driver) = (tools::program("nginx"), tools::program("chromedriver"));
    run(name, with_http().nodes(1), &failover_lines(), |cluster, _| {
        let node = cluster.leader()?;
        let file = cluster.directory.join("nginx.conf");
        let configuration = CONFIGURATION
            .replace("DIRECTORY", &cluster.directory.display().to_string())
            .replace("PROXY", PROXY)
            .replace("NODE", &http::address(node)?.to_string());
        fs::write(&file, configuration)?;
        let mut command = Command::new(nginx);
        let _nginx = Running::start(command.arg("-c").arg(&file), &cluster.directory.join("nginx.out"))?;
        wait_until("nginx", LONG_ENOUGH, || {
            let answer = ask(PROXY.parse()?, "GET", "/db1/primary")?;
            ensure!(answer.status == 200, "{answer:?}");
            Ok(())
        })?;
        let browser = Browser::start(&driver, &cluster.directory)?;
        let shows = |what: &str, beginning: &str| {
            wait_until(what, LONG_ENOUGH, || {
                let summary = browser.run("return document.querySelector('#summary').textContent")?;
                ensure!(summary.as_str().is_some_and(|text| text.starts_with(beginning)), "{summary}");
                Ok(())
            })
        };
        for page in ["ui/", "ui"] {
            browser.open(&format!("http://{PROXY}/db1/{page}"))?;
            shows("the page to show the leader", "Node 1 is the leader")?;
        }
        browser.run("window.untouched = true")?;
        node.stop(StopMode::Fast)?;
        wait_until("the browser to get an error", LONG_ENOUGH, || {
            let log = fs::read_to_string(cluster.directory.join("nginx.access"))?;
            ensure!(log.contains("\"GET /db1/ui/data HTTP/1.1\" 502 "), "{log}");
            Ok(())
        })?;
        shows("the page to miss the node", "This node is not responding")?;
        node.start()?;
        shows("the page to show the leader again", "Node 1 is the leader")?;
        ensure!(browser.run("return window.untouched")? == true, "the page was loaded again");
        Ok(())
    });
}
