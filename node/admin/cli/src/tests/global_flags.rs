//! The global options that depend on the command.

use smartnode_api_types::limits::VM_STOP_TIMEOUT_MS;

#[test]
fn binding_is_searched_beside_the_compose_file() {
    for line in ["up -f shop/a.yaml", "-f shop/a.yaml logs -f", "down -f a.yaml --project-directory shop"] {
        let cli = crate::parse(std::iter::once("smartnode").chain(line.split(' ')).map(Into::into)).unwrap();
        assert_eq!(cli.global.compose_directory, Some("shop".into()), "{line}");
    }
}

#[test]
fn default_timeout_outlasts_the_stop_timeout() {
    for (flags, seconds) in [("", 120), ("--timeout 60s", 60)] {
        let line = format!("smartnode machine stop vm --wait {flags}");
        let mut global = crate::parse(line.split_whitespace().map(Into::into)).unwrap().global;
        global.allow_for_shutdown(Some(VM_STOP_TIMEOUT_MS));
        global.allow_for_shutdown(Some(1_000));
        assert_eq!(global.timeout.as_secs(), seconds);
    }
}
