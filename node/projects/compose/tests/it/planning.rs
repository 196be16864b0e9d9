//! Tests planning with small in-memory projects.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use smartnode_compose::export::{RunningService, export};
use smartnode_compose::plan::names::service_names;
use smartnode_compose::plan::{Plan, Pull, Replication, plan, plan_services};
use smartnode_compose::{Level, LoadOptions, Project, Result, find_sources, load};

fn plan_files(files: &[(&str, &str)]) -> Result<Plan> {
    let disk: BTreeMap<String, String> =
        files.iter().map(|(path, text)| (format!("/p/{path}"), (*text).to_owned())).collect();
    let options = LoadOptions { cwd: "/p".into(), name: Some("shop".into()), ..LoadOptions::default() };
    plan(&disk, &load(&disk, find_sources(&disk, options)?)?)
}

fn plan_for(text: &str) -> Plan {
    plan_files(&[("compose.yaml", text)]).unwrap()
}

fn messages(plan: &Plan, level: Level) -> Vec<String> {
    plan.remarks.iter().filter(|remark| remark.level == level).map(ToString::to_string).collect()
}

#[test]
fn service_keys_map_to_api_machine_fields() {
    let text = "
services:
  web:
    image: nginx:1.27
    container_name: front
    command: [run]
    restart: unless-stopped
    environment: {A: 1, B: }
    ports: ['127.0.0.1:8080:80']
    x-domains: www.example.org
    labels: {domain: api.example.org}
    links: ['db:database']
    networks: {front: {aliases: [www]}, back: {priority: 5, ipv4_address: 10.5.0.7}}
    healthcheck: {test: [CMD, check], interval: 10s, retries: 3}
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true']
    deploy:
      replicas: 3
      placement: {constraints: ['node.hostname == n1']}
      update_config: {parallelism: 2, order: start-first}
      resources: {limits: {cpus: '0.05', memory: 32m}, reservations: {memory: 16m}}
  db:
    image: postgres
    networks: [back]
networks:
  front:
  back: {ipam: {config: [{subnet: 10.5.0.0/24}]}, internal: true}
";
    let plan = plan_for(text);
    assert_eq!(plan.services.iter().map(|service| service.key.as_str()).collect::<Vec<_>>(), ["db", "web"]);
    let web = serde_json::to_value(&plan.services[1]).unwrap();
    let machine = json!({
        "image": "nginx:1.27",
        "command": ["run"],
        "env": {"A": "1"},
        "unset_env": ["B"],
        "restart": "always",
        "health": {"test": ["CMD", "check"], "interval_ms": 10_000, "retries": 3, "report_only": true},
        "cpu_millis": 50, "burst_cpu_millis": 50, "memory_bytes": 16 << 20, "burst_memory_bytes": 32 << 20,
        "node": "n1",
        "networks": [{"network": "shop-back", "addresses": ["10.5.0.7"]}, {"network": "shop-front"}],
        "publish": [{"ip": "127.0.0.1", "host_port": 8080, "machine_port": 80}],
        "domains": ["api.example.org", "www.example.org"],
        "cap_drop": ["ALL"], "no_new_privileges": true,
        "labels": {"project": "shop", "aliases": "front,web,www", "domain": "api.example.org"},
    });
    assert_eq!(web["machine"], machine);
    assert_eq!((&web["replicas"], &web["update"]), (&json!(3), &json!({"parallelism": 2, "order": "start-first"})));
    assert_eq!((&web["name"], &web["after"]), (&json!("shop-web"), &json!({"db": "started"})));
    assert_eq!(plan.services[0].machine.labels["aliases"], "database,db");
    assert_eq!(plan.services[0].machine.restart, "on-failure");
    assert!(plan.services[0].machine.health.report_only, "that of its image");
    let networks = serde_json::to_value(&plan.networks).unwrap();
    assert_eq!(
        networks,
        json!([{"name": "shop-back", "subnets": ["10.5.0.0/24"], "internal": true}, {"name": "shop-front"}])
    );
}

#[test]
fn folders_become_volumes_and_files_are_inlined() {
    let text = "
services:
  web:
    image: a
    volumes:
      - data:/data
      - ./site:/site:ro
      - ./new:/new
      - ./web.conf:/etc/web.conf
      - /cache
      - {type: tmpfs, target: /fast, tmpfs: {size: 1m}}
    configs: [{source: motd, target: /etc/motd, mode: 0400}]
    secrets: [key, {source: tls, target: /etc/tls.pem, uid: '5'}]
volumes: {data: {name: kept, external: true}}
configs: {motd: {content: hello}}
secrets: {key: {file: key.txt}, tls: {external: true}}
";
    let files = [("compose.yaml", text), ("site/index.html", "x"), ("web.conf", "port 80\n"), ("key.txt", "k")];
    let plan = plan_files(&files).unwrap();
    let machine = &plan.services[0].machine;
    let mounts = ["kept:/data", "shop-site:/site:ro", "shop-new:/new", "shop-web-at-cache-#:/cache"];
    assert_eq!(machine.volumes, mounts);
    let inline_files = [("/etc/motd:ro,mode=0400", "hello"), ("/etc/web.conf", "port 80\n")];
    assert_eq!(machine.files, inline_files.map(|(path, text)| (path.to_owned(), text.to_owned())).into());
    let secret_mounts = [("/etc/tls.pem:ro,uid=5", "tls"), ("/run/secrets/key:ro", "shop-key")];
    assert_eq!(machine.secrets, secret_mounts.map(|(path, name)| (path.to_owned(), name.to_owned())).into());
    let secrets: Vec<_> =
        plan.secrets.iter().map(|it| (it.name.as_str(), it.external, it.content.as_slice())).collect();
    assert_eq!(secrets, [("shop-key", false, b"k".as_slice()), ("tls", true, b"".as_slice())]);
    assert!(!format!("{plan:?}{}", json!(plan)).contains("[107]"), "no plan shows them");
    assert_eq!(machine.tmpfs, ["/fast:size=1048576"]);
    let filled: Vec<_> =
        plan.volumes.iter().map(|volume| (volume.name.as_str(), volume.filled_from.as_deref())).collect();
    let new = [("kept", None), ("shop-new", None), ("shop-site", Some("/p/site")), ("shop-web-at-cache-#", None)];
    assert_eq!(filled, new);
    assert_eq!(messages(&plan, Level::Refused), Vec::<String>::new());
}

#[test]
fn single_files_are_embedded_with_their_access_mode() {
    let text = "services: {a: {image: a, volumes: ['./state.json:/state.json', './a.conf:/a.conf:ro']}}";
    let plan = plan_files(&[("compose.yaml", text), ("state.json", "old"), ("a.conf", "")]).unwrap();
    assert_eq!(messages(&plan, Level::Warning), Vec::<String>::new());
    assert_eq!(plan.services[0].machine.files.keys().collect::<Vec<_>>(), ["/a.conf:ro", "/state.json"]);
}

#[test]
fn a_subpath_must_be_inside_its_volume() {
    let text = "services: {a: {image: a, volumes: [{type: volume, source: d, target: /d, volume: {subpath: SUB}}]}}\nvolumes: {d: }";
    assert_eq!(plan_for(&text.replace("SUB", "./a/b/")).services[0].machine.volumes, ["shop-d:/d:subpath=a/b"]);
    for bad in ["/a", "a/../.."] {
        assert!(messages(&plan_for(&text.replace("SUB", bad)), Level::Refused)[0].contains("invalid subpath"));
    }
}

#[test]
fn a_folder_is_one_volume_for_all_services() {
    let text = "
services:
  web: {image: a, volumes: ['./media:/media', './data:/data', '/app/node_modules', '.:/app']}
  worker: {image: b, volumes: ['./media:/srv/media:ro', 'data:/data:ro'], volumes_from: ['web:ro']}
volumes: {data: }
";
    let plan = plan_files(&[("compose.yaml", text), ("media/a", "x"), ("data/b", "y")]).unwrap();
    let [web, worker] = [0, 1].map(|at| &plan.services[at].machine.volumes);
    assert_eq!(
        *web,
        [
            "shop-media:/media",
            "shop-from-data:/data",
            "shop-web-at-app-node-modules-#:/app/node_modules",
            "shop-project:/app"
        ]
    );
    assert_eq!(worker[..2], ["shop-media:/srv/media:ro", "shop-data:/data:ro"]);
    assert!(worker.contains(&"shop-web-at-app-node-modules-1:/app/node_modules:ro".to_owned()), "{worker:?}");
    assert!(!worker.iter().any(|mount| mount.contains("shop-from-data")), "it has a /data itself");
    let media = plan.volumes.iter().find(|volume| volume.name == "shop-media").unwrap();
    let legacy = [("web", "shop-web-from-media"), ("worker", "shop-worker-from-media")];
    let legacy = legacy.map(|(key, name)| (key.to_owned(), name.to_owned()));
    assert_eq!(media.formerly, legacy.into(), "as versions before 0.4 named them");

    let both = "services: {a: {image: a, volumes: ['./x_y:/a', './x-y:/b']}}";
    assert!(messages(&plan_for(both), Level::Refused)[0].contains("rename the directory"));
}

#[test]
fn volumes_have_the_size_and_copies_of_the_file() {
    let text = "
services:
  web:
    image: a
    volumes: [data:/data, ./site:/site, /cache, {type: bind, source: ./big, target: /big, x-size: 2tb}]
    x-size: 30GiB
    x-copies: 1
volumes: {data: {driver_opts: {size: 40g}, x-copies: 2}}
";
    let plan = plan_for(text);
    let wanted: BTreeMap<&str, (u64, u64)> = plan
        .volumes
        .iter()
        .map(|volume| {
            let both = volume.wanted.size_bytes.zip(volume.wanted.copies);
            (volume.name.as_str(), both.unwrap())
        })
        .collect();
    let gib = |count: u64| count << 30;
    assert_eq!(wanted["shop-data"], (gib(40), 2));
    assert_eq!([wanted["shop-site"], wanted["shop-web-at-cache-#"]], [(gib(30), 1); 2]);
    assert_eq!(wanted["shop-big"], (gib(2048), 1));
    assert_eq!(plan.services[0].unnamed.copies, Some(1), "for what the image declares");
    let bad = "services: {a: {image: a, volumes: ['d:/d', 'e:/e'], x-copies: 9}}\n\
               volumes: {d: {x-size: large}, e: {x-max-loss: some}}";
    let errors = messages(&plan_for(bad), Level::Refused).join("\n");
    assert!(errors.contains("services.a.x-copies: expected a number of copies from 0 to 4"), "{errors}");
    assert!(errors.contains("volumes.e.x-max-loss: expected a duration"), "{errors}");
    assert!(errors.contains("volumes.d.x-size: expected a size"), "{errors}");
}

#[test]
fn volume_maintenance_keys_are_parsed_and_checked() {
    let plan_with =
        |keys: &str| plan_for(&format!("services: {{a: {{image: a, volumes: ['d:/d']}}}}\nvolumes: {{d: {{{keys}}}}}"));
    let wanted =
        plan_with("x-verify: first, x-throttle: off, x-grow-to: 20g, x-snapshots: {every: 1d}").volumes[0].wanted;
    assert_eq!((wanted.verify_first, wanted.throttle, wanted.grow_to_bytes), (Some(true), Some(false), Some(20 << 30)));
    assert_eq!(wanted.snapshots.map(|it| (it.every_ms, it.keep)), Some((86_400_000, 7)));
    assert!(plan_with("x-snapshots: off").volumes[0].wanted.snapshots.unwrap().is_off());
    for (keys, error) in [
        ("x-verify: never", "x-verify: expected `background`"),
        ("x-replication: always", "x-replication: expected `async`"),
        ("x-replication: sync", "volumes.d.x-replication: expected `x-copies: 1` or more"),
        ("x-replication: strict, x-copies: 0", "strict replication needs a copy"),
        ("x-snapshots: {keep: 3}", "x-snapshots: expected `off`"),
        ("x-snapshots: {every: 1s}", "x-snapshots.every: expected a duration"),
        ("x-snapshots: {every: 1h, keep: 0}", "x-snapshots: expected at least one"),
        ("x-snapshots: {every: 1h, kep: 3}", "x-snapshots.kep: expected every"),
    ] {
        let errors = messages(&plan_with(keys), Level::Refused).join("\n");
        assert!(errors.contains(error), "{keys}: {errors}");
    }
}

#[test]
fn volumes_with_copies_inherit_the_replication_mode_of_their_service() {
    let mounts = "[/a, {type: volume, target: /b, x-copies: 0}]";
    let plan = plan_for(&format!("services: {{a: {{image: a, volumes: {mounts}, x-copies: 1, x-replication: sync}}}}"));
    assert_eq!(messages(&plan, Level::Refused), Vec::<String>::new());
    let modes: Vec<_> = plan.volumes.iter().map(|volume| volume.wanted.replication).collect();
    assert_eq!(modes, [Some(Replication::Sync), None]);
}

#[test]
fn volumes_that_fail_over_together_need_one_replication_mode() {
    let errors = |a: &str, b: &str| {
        let services = format!("services: {{a: {{image: a, volumes: [{a}]}}, b: {{image: b, volumes: [{b}]}}}}");
        let volumes = "volumes: {db: {x-copies: 1, x-replication: sync}, files: {x-copies: 1}, cache: }";
        messages(&plan_for(&format!("{services}\n{volumes}")), Level::Refused).join("\n")
    };
    assert_eq!(errors("'db:/d', 'cache:/c', 'files:/f:ro'", "'files:/f'"), "");
    for (a, b) in [("'db:/d', 'files:/f'", "'cache:/c'"), ("'db:/d', 'cache:/c'", "'cache:/c', 'files:/f'")] {
        assert!(errors(a, b).contains("volume shop-files is async and volume shop-db is sync"), "{a}; {b}");
    }
}

#[test]
fn unsupported_settings_are_reported_with_their_location() {
    let text = "
services:
  web:
    image: a
    privileged: true
    cpuset: '0'
    network_mode: host
    volumes: ['/var/run/docker.sock:/var/run/docker.sock', 'data:/data']
    logging: {driver: json-file}
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
  agent: {image: a, volumes: ['data:/data'], deploy: {mode: global}}
  other: {image: b, volumes: ['data:/data'], ports: ['53:53/sctp'], gpus: all, attach: false}
  third: {image: c, ports: ['80:80', '81:80'], restart: allways, scale: -1, volumes: ['.\\conf:/conf']}
  fourth: {image: d, ports: ['127.0.0.1:81:80', {published: 82}]}
  fifth: {image: e, ports: ['81:81/udp']}
volumes: {data: }
";
    let plan = plan_for(text);
    let errors = messages(&plan, Level::Refused).join("\n");
    for cause in [
        "compose.yaml:5:5: services.web.privileged: privileged mode is not supported",
        "compose.yaml:7:5: services.web.network_mode: host is not supported",
        "compose.yaml:8:15: services.web.volumes: the Docker socket",
        "services.agent.volumes: a global service cannot write to volume shop-data",
        "compose.yaml:12:69: services.other.gpus: not supported",
        "compose.yaml:13:38: services.third.ports: port 81 is already published by service fourth",
        "services.fourth.ports: invalid target port",
        "compose.yaml:13:48: services.third.restart: invalid restart policy \"allways\": expected no, always",
        "compose.yaml:13:66: services.third.scale: expected 0 or more",
        "compose.yaml:13:87: services.third.volumes: Windows path .\\conf is not supported",
    ] {
        assert!(errors.contains(cause), "no {cause:?} in\n{errors}");
    }
    assert!(!errors.contains("fifth"), "TCP and UDP have ports of their own: {errors}");
    assert!(!errors.contains("services.other.volumes"), "it shares the volume with web: {errors}");
    let warnings = messages(&plan, Level::Warning).join("\n");
    for cause in ["services.web.cpuset: ignored", "max_replicas_per_node: ignored", "53/sctp is reachable only from"] {
        assert!(warnings.contains(cause), "no {cause:?} in\n{warnings}");
    }
    assert!(!warnings.contains("logging") && !warnings.contains("attach"), "{warnings}");
}

#[test]
fn awaited_one_shot_service_is_not_restarted() {
    let text = "
services:
  web: {image: a, build: {context: web, args: {A: 1}}, depends_on: {migrate: {condition: service_completed_successfully}}}
  migrate: {image: a, restart: always}
";
    let plan = plan_for(text);
    assert_eq!(plan.services[0].machine.restart, "on-failure");
    assert_eq!(plan.services[1].machine.image, "shop-web");
    let command = plan.builds[0].builder_args(Some("/p/web/Dockerfile")).join(" ");
    assert_eq!(command, "build --tag shop-web --file /p/web/Dockerfile --build-arg A=1 /p/web");
    assert_eq!(plan.builds[0].pulled.as_deref(), Some("a"), "it is built only if there is none to pull");
}

#[test]
fn buildah_and_podman_keep_health_checks_and_cache_steps() {
    let plan = plan_for("services: {web: {build: .}}");
    let command = |builder: &str| plan.builds[0].args_for(builder, None).join(" ");
    assert_eq!(command("docker"), "build --tag shop-web /p");
    assert_eq!(["buildah", "podman"].map(command), ["build --format docker --layers --tag shop-web /p"; 2]);
}

#[test]
fn unknown_mount_option_is_refused_unless_the_mount_is_read_only() {
    for (options, level) in [("readonly", Level::Refused), ("ro,readonly", Level::Warning)] {
        let plan = plan_for(&format!("services: {{web: {{image: a, volumes: ['v:/d:{options}']}}}}\nvolumes: {{v: }}"));
        assert!(messages(&plan, level).concat().contains(r#"unknown mount option "readonly""#), "{options}");
    }
}

#[test]
fn misplaced_protection_is_refused() {
    for (service, top) in [("x-protect: {backup: nightly}", ""), ("", "x-protection: {backup: nightly}")] {
        let plan = plan_for(&format!("services:\n  db:\n    image: a\n    {service}\n{top}"));
        assert!(messages(&plan, Level::Refused).concat().contains("top-level key x-protect"), "{service}{top}");
    }
}

#[test]
fn route_with_a_middleware_gets_no_line_to_paste() {
    let rule = "'traefik.http.routers.web.rule=Host(`a.example`)'";
    for keys in [
        format!("labels: [{rule}, 'traefik.http.routers.web.middlewares=auth']"),
        "labels: ['traefik.http.middlewares.auth.basicauth.users=a:b'], environment: [SERVICE_FQDN_WEB]".to_owned(),
    ] {
        let plan = plan_for(&format!("services: {{web: {{image: a, {keys}}}}}"));
        let warnings = messages(&plan, Level::Warning).concat();
        assert!(warnings.contains("these middlewares: auth") && !warnings.contains("x-domains: ["), "{warnings}");
    }
}

#[test]
fn routes_for_other_proxies_get_a_matching_x_domains_line() {
    let warnings = |keys: &str| {
        messages(&plan_for(&format!("services: {{web: {{image: a, {keys}}}}}")), Level::Warning).join("\n")
    };
    let rule = "'traefik.http.routers.web.rule=Host(`a.example`) || Host(`b.example`) && PathPrefix(`/api`)'";
    let port = "traefik.http.services.web.loadbalancer.server.port=3000";
    for (keys, routes) in [
        (format!("labels: [{rule}, {port}]"), r#"["a.example=3000", "b.example/api=3000"]"#),
        (format!("deploy: {{labels: [{rule}]}}"), r#"["a.example", "b.example/api"]"#),
        ("environment: [SERVICE_FQDN_WEB_80]".to_owned(), r#"["example.org=80"]"#),
        ("environment: ['SERVICE_FQDN_WEB=https://c.example/v1']".to_owned(), r#"["c.example/v1"]"#),
    ] {
        let line = format!("x-domains: {routes}");
        assert!(warnings(&keys).contains(&line), "{}", warnings(&keys));
        assert!(!warnings(&format!("{keys}, {line}")).contains("x-domains"));
    }
    assert!(!warnings(&format!("labels: [{rule}, traefik.enable=false]")).contains("x-domains"));
}

#[test]
fn no_key_is_silently_ignored() {
    let text = "
services:
  web:
    build: {context: ., ssh: [default], secrets: [npm, {source: token, target: github}]}
    pull_policy: build
    restart: 'on-failure:3'
    volumes: ['data:/data:nocopy']
    deploy: {update_config: {delay: 20s, monitor: 5s}}
  worker: {image: b, pull_policy: daily}
  plain: {image: d, pull_policy: build}
  other: {image: c, pull_policy: allways}
volumes: {data: }
secrets: {npm: {file: npm.txt}, token: {environment: TOKEN}}
";
    let plan = plan_for(text);
    let command = plan.builds[0].builder_args(None).join(" ");
    let secrets = "--ssh default --secret id=npm,src=/p/npm.txt --secret id=github,env=TOKEN /p";
    assert!(command.ends_with(secrets), "{command}");
    let service = |key: &str| plan.services.iter().find(|service| service.key == key).unwrap();
    assert_eq!((service("web").update.monitor_ms, service("worker").pull), (Some(20_000), Pull::Always));
    assert_eq!((service("web").pull, service("web").heeds_health), (Pull::Never, true), "it is built");
    assert!(!service("worker").heeds_health, "no update_config asks for that");
    let warnings = messages(&plan, Level::Warning).join("\n");
    for cause in ["plain.pull_policy: ignored", "restart: the retry limit is ignored", "nocopy: ignored"] {
        assert!(warnings.contains(cause), "no {cause:?} in\n{warnings}");
    }
    let errors = messages(&plan, Level::Refused);
    assert!(errors.len() == 1 && errors[0].contains("pull_policy: invalid pull policy \"allways\""), "{errors:?}");
}

/// Plans these services of a file, as `up` does.
fn plan_selected(text: &str, services: &[&str]) -> (Project, Result<Plan>) {
    let disk: BTreeMap<String, String> = [("/p/compose.yaml".to_owned(), text.to_owned())].into();
    let services: Vec<String> = services.iter().map(|name| (*name).to_owned()).collect();
    let options = LoadOptions {
        cwd: "/p".into(),
        name: Some("shop".into()),
        services: services.clone(),
        ..LoadOptions::default()
    };
    let project = load(&disk, find_sources(&disk, options).unwrap()).unwrap();
    let plan = plan_services(&disk, &project, &services);
    (project, plan)
}

#[test]
fn selected_service_excludes_unrelated_resources() {
    let text = "
services:
  web: {image: a, ports: ['80:80'], networks: [front], depends_on: {migrate: {condition: service_completed_successfully}}}
  migrate: {image: a, restart: always, networks: [back]}
  proxy: {image: b, ports: ['80:80'], volumes: ['/var/run/docker.sock:/var/run/docker.sock', 'data:/data'], secrets: [key]}
networks: {front: , back: }
volumes: {data: }
secrets: {key: {external: true}}
";
    let plan = |services: &[&str]| plan_selected(text, services).1;
    let (full, web) = (plan(&[]).unwrap(), plan(&["web"]).unwrap());
    assert_eq!((full.services.len(), full.errors().count()), (3, 2), "{:?}", messages(&full, Level::Refused));
    assert_eq!(web.services.iter().map(|service| service.key.as_str()).collect::<Vec<_>>(), ["migrate", "web"]);
    assert_eq!((web.errors().count(), web.networks.len(), web.volumes.len(), web.secrets.len()), (0, 2, 0, 0));
    assert_eq!(plan(&["migrate"]).unwrap().services[0], full.services[0], "it stays as it is with all others");
    let unknown = plan(&["wep"]).unwrap_err();
    assert!(unknown.message.contains("service wep not found") && unknown.hint.unwrap().contains("migrate, proxy, web"));
}

#[test]
fn selected_service_needs_no_profile() {
    let text =
        "services: {web: {image: a}, admin: {image: b, profiles: [tools]}, shell: {image: c, profiles: [tools]}}";
    let keys = |services: &[&str]| {
        let plan = plan_selected(text, services).1.unwrap();
        plan.services.iter().map(|service| service.key.clone()).collect::<Vec<_>>()
    };
    assert_eq!((keys(&[]), keys(&["admin"])), (vec!["web".to_owned()], vec!["admin".to_owned()]));
    let all = service_names(&plan_selected(text, &[]).0);
    assert_eq!(
        all.into_iter().collect::<Vec<_>>(),
        ["shop-admin", "shop-shell", "shop-web"],
        "no orphan is among them"
    );
}

#[test]
fn colliding_cluster_names_are_rejected() {
    let problem = plan_files(&[("compose.yaml", "services: {a-b: {image: x}, a_b: {image: x}}")]).unwrap_err();
    assert!(problem.message.contains("shop-a-b"), "{problem}");
    let plan = serde_json::to_value(plan_for("services: {a: {image: x}}")).unwrap();
    assert_eq!(plan["volumes"], Value::Array(vec![]));
}

#[test]
fn export_round_trips_to_the_same_machines() {
    let text = "
services:
  web:
    image: nginx:1.27
    entrypoint: [/run, 'a b']
    command: ['$$HOME', 'no']
    environment: {A: 'x$$y', B: '1.10'}
    hostname: front
    ports: ['127.0.0.1:8080:80', '81:81', '[::1]:53:53/udp', '81:81/udp', '82:82/proxy']
    x-autoheal: true
    x-domains: [a.example/api=8080, b.example sticky, {domain: c.example, headers: {X-Price: '5 $$'}}]
    networks: {front: , back: {priority: 5, ipv4_address: 10.5.0.7}}
    healthcheck: {test: curl localhost, interval: 90s, retries: 3}
    volumes: ['data:/data', 'data:/again:ro', /cache, {type: volume, source: data, target: /in, read_only: true, volume: {subpath: a/b}}]
    configs: [{source: motd, target: /etc/motd, mode: 0400}]
    secrets: [{source: key, mode: 0400}]
    ulimits: {nofile: {soft: 1, hard: 2}}
    extra_hosts: ['other:10.0.0.1']
    stop_grace_period: 5s
    user: '1000'
    labels: {a.b: c}
    deploy: {resources: {limits: {cpus: '0.05', memory: 32m}}, placement: {constraints: [node.hostname==n1, node.zone!=a], x-prefer: [zone==b]}}
  agent: {image: agent, network_mode: none, restart: 'no', deploy: {mode: global}}
  db: {image: db, ports: ['83:83/no-dnat', '83:83/udp,no-dnat'], x-domains: ['d.example basic-auth=a:$$2b$$10$$b']}
networks: {front: , back: }
volumes: {data: }
configs: {motd: {content: \"hello\\n\"}}
secrets: {key: {external: true}}
";
    let first = plan_for(text);
    let running = first.services.iter().map(|service| RunningService {
        name: service.key.clone(),
        replicas: service.replicas,
        every_node: service.every_node,
        machine: service.machine.clone(),
    });
    let exported = serde_saphyr::to_string(&export("shop", &running.collect::<Vec<_>>(), &first.networks)).unwrap();
    let replanned = plan_for(&exported);
    assert_eq!(replanned.services, first.services, "{exported}");
}

#[test]
fn a_built_image_is_given_to_every_service_that_names_it() {
    let plan = plan_for(
        "
services:
  cron: {image: 'app:latest'}
  old: {image: 'app:1'}
  tool: {build: ./tool}
  user: {image: shop-tool}
  web: {build: ., image: app, pull_policy: build}
",
    );
    let builds: Vec<_> = plan.builds.iter().map(|build| format!("{} {}", build.service, build.image)).collect();
    assert_eq!(builds, ["cron shop-web", "tool shop-tool", "user shop-tool", "web shop-web"]);
    let cron = plan.services.iter().find(|service| service.key == "cron").unwrap();
    assert_eq!((cron.machine.image.as_str(), cron.pull), ("shop-web", Pull::Never));
}

#[test]
fn long_route_syntax_becomes_options_and_unknown_keys_are_refused() {
    let plan = |route: &str| plan_for(&format!("services: {{web: {{image: web, x-domains: [{route}]}}}}"));
    let valid = plan(r#"{domain: a/b, strip_prefix: true, open: /b/c, headers: {Server: , X: [1.10, 'a"b']}}"#);
    let expected = r#"a/b header="Server: " header="X: 1.10" header="X: a\"b" open="/b/c" strip-prefix="true""#;
    assert_eq!(valid.services[0].machine.domains, [expected]);
    for (route, message) in [
        ("{domain: a, stiky: true}", "unknown key \"stiky\""),
        ("{sticky: true}", "missing key `domain`"),
        ("{domain: a, headers: [b]}", "expected a mapping"),
        ("{domain: a, allow: []}", "`allow` is empty"),
        ("{domain: a, basic_auth: }", "`basic_auth` is empty"),
        ("{domain: a, basic_auth: 'anna:plain'}", "hash-password"),
    ] {
        assert!(messages(&plan(route), Level::Refused)[0].contains(message), "{route}");
    }
}

#[test]
fn access_options_and_the_dnat_choice_have_a_long_syntax() {
    let plan = plan_for(
        "
services:
  web:
    image: web
    ports: [{target: 80, published: 81, x-dnat: false}, '82:80/udp,no-dnat', {target: 80, published: 83, x-dnat: true}]
    x-domains:
      - {domain: a, allow: [10.0.0.0/8, '::1'], basic_auth: 'b:$$2b$$c', keep_headers: D, request_headers: {E: f}}
",
    );
    let machine = &plan.services[0].machine;
    let expected = r#"a allow="10.0.0.0/8" allow="::1" basic-auth="b:$2b$c" keep-header="D" request-header="E: f""#;
    assert_eq!(machine.domains, [expected]);
    let ports: Vec<String> = machine.publish.iter().map(ToString::to_string).collect();
    assert_eq!(ports, ["81:80/no-dnat", "82:80/udp,no-dnat", "83:80"]);
}

#[test]
fn build_limits_are_parsed_and_checked() {
    let plan_with =
        |limits: &str| plan_for(&format!("services: {{web: {{build: {{context: ., x-limits: {limits}}}}}}}"));
    let limits = plan_with("{cpus: 0.5, memory: 1GiB, disk: 2GiB, timeout: 1h}").builds[0].limits;
    let expected =
        json!({ "cpu_millis": 500, "memory_bytes": 1_u64 << 30, "disk_bytes": 2_u64 << 30, "timeout_ms": 3_600_000 });
    assert_eq!(json!(limits), expected);
    for invalid in ["{cpus: 0}", "{timeout: soon}", "{cpu: 1}", "2GiB"] {
        assert_eq!(messages(&plan_with(invalid), Level::Refused).len(), 1, "{invalid}");
    }
}
