//! The real nginx, HAProxy, Caddy and Traefik, as docs/reverse-proxies.md sets them up.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::hosts::{Host, Lan};
use crate::{check_during, pages, quick_start};

/// Makes images of the host's programs, with the paths and users of the official images.
const IMAGES: &str = r#"
    mkdir -p image/{etc,run,var/{lib,log}/nginx}; cp /etc/{passwd,group} image/etc
    cp -L --parents /usr/sbin/{nginx,haproxy} $(ldd /usr/sbin/{nginx,haproxy} | grep -o '/lib[^ ]*' | sort -u) image
    cp -L --parents /lib/*/libgcc_s.so.1 image
    tar -cC image . | docker import -c 'CMD ["/usr/sbin/nginx", "-g", "daemon off;"]' - nginx
    tar -cC image . | docker import -c 'USER 99' -c 'CMD ["/usr/sbin/haproxy", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]' - haproxy
    tar -c caddy -C image . | docker import -c 'CMD ["/caddy", "run", "--config", "/etc/caddy/Caddyfile"]' - caddy
    tar -c traefik -C image . | docker import -c 'ENTRYPOINT ["/traefik"]' - traefik"#;

/// For each request, `web` looks up its `db`, which answers with its project. `web` notes that.
const PROJECT: &str = r#"
    mkdir -p $project/{web/cgi-bin,db}; cd $project; echo $project >db/index.html
    printf '#!/bin/sh\nprintf "Content-Type: text/plain\\r\\n\\r\\n"; wget -T 20 -qO- db | tee -a /www/seen\n' >web/cgi-bin/index.cgi
    chmod +x web/cgi-bin/index.cgi
    echo '{services: {
        web: {image: box, restart: always, volumes: ["./web:/www"], stop_signal: SIGKILL,
          command: [sh, -c, "/www/cgi-bin/index.cgi & exec httpd -f -h /www"]},
        db: {image: box, restart: always, volumes: ["./db:/www"]}},
      networks: {default: {name: weft, external: true}}}' >compose.yaml
    docker compose up -d --no-deps $service"#;

/// The ports of the proxies, with each project that they serve.
const SITES: [(u16, &str); 5] = [
    (80, "shop"),
    (8080, "shop"),
    (8081, "shop"),
    (8082, "shop"),
    (8081, "blog"),
];

pub(crate) fn build_package(dir: &Path) -> PathBuf {
    for name in ["weft", "weft-cni"] {
        symlink(env!("CARGO_BIN_EXE_weft"), dir.join(name)).unwrap();
    }
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/package"));
    command.arg("-b").arg(dir).arg("-o").arg(dir).arg("deb");
    let output = command
        .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let files = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    files
        .into_iter()
        .find(|path| path.extension().is_some_and(|end| end == "deb"))
        .unwrap()
}

fn request((port, project): (u16, &str)) -> String {
    format!(
        "busybox wget -T 30 -qO- --header 'Host: {project}.example.com' 192.0.2.1:{port} | grep -x {project}"
    )
}

/// Each `web` runs beside the `db` of the other project.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn two_projects_are_served_through_a_reload_an_update_and_a_reboot() {
    let (lan, dir) = (Lan::new(), tempfile::tempdir().unwrap());
    let (mut hosts, package) = (lan.hosts("docker"), build_package(dir.path()));
    for host in &hosts {
        host.install_package(&package);
    }
    quick_start::join(&lan, &hosts);
    let page = include_str!("../../../docs/reverse-proxies.md");
    for (_, text) in pages::blocks(page).filter(|(kind, _)| *kind != "console") {
        let (file, text) = text.strip_prefix("# ").unwrap().split_once('\n').unwrap();
        hosts[0].run(&format!("cat >{file} <<'END'\n{text}END"));
    }
    for name in ["caddy", "traefik"] {
        hosts[0].add_program(name);
    }
    hosts[0].run(&format!("{IMAGES}; docker compose up -d"));
    for (host, project, service) in [
        (1, "shop", "db"),
        (2, "blog", "db"),
        (1, "blog", "web"),
        (2, "shop", "web"),
    ] {
        hosts[host].run(&format!("project={project} service={service}{PROJECT}"));
    }
    let await_sites = |edge: &Host<'_>| edge.until(&SITES.map(request).join("\n"));
    await_sites(&hosts[0]);

    for script in ["systemctl reload weft", "dpkg -i weft.deb"] {
        let event = || hosts.iter().for_each(|host| host.hand_over(script));
        check_during(event, SITES, |site| drop(hosts[0].run(&request(site))));
    }
    // Earlier units lack capabilities, so an update has to restart the service.
    let capabilities = "grep CapBnd /proc/$(systemctl show -P MainPID weft)/status";
    let all = hosts[2].run(capabilities);
    for (missing, directory) in [("SYS_ADMIN", "docker"), ("SYS_PTRACE", "snap.docker")] {
        hosts[2].hand_over(&format!(
            "mkdir -p /run/{directory}; sed -i 's/ CAP_{missing}//' /usr/lib/systemd/system/weft.service
            systemctl daemon-reload; systemctl restart weft"
        ));
        hosts[2].hand_over("dpkg -i weft.deb");
        assert_eq!(hosts[2].run(capabilities), all, "{missing}");
    }
    await_sites(&hosts[0]);
    for number in 0..hosts.len() {
        hosts[number].boot();
        await_sites(&hosts[0]);
    }
    for (host, project) in hosts[1..].iter().zip(["blog", "shop"]) {
        assert_eq!(host.run(&format!("sort -u {project}/web/seen")), project);
        host.until("weft status | grep 'health *good'");
    }
}
