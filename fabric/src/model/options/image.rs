//! The configuration of an image, and how a machine's spec overrides it, by Docker's rules. Pure.

use super::{HealthCheck, Init, MachineOptions};
use crate::model::{Labels, MachineSpec};

/// The configuration of an image (OCI image specification, `config`; the health check is Docker's).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageConfig {
    /// Program and first arguments; a machine's command is appended.
    pub entrypoint: Vec<String>,
    /// Further arguments, or program and arguments when there is no entry point. A machine's command replaces them.
    pub command: Vec<String>,
    /// Environment, `(name, value)`.
    pub env: Vec<(String, String)>,
    /// `USER` or `USER:GROUP`, names or numbers; empty means root.
    pub user: String,
    /// Working directory; empty means `/`.
    pub workdir: String,
    /// Signal that ends its program; empty means SIGTERM.
    pub stop_signal: String,
    /// Ports at which its program listens, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Directories that the image wants on volumes.
    pub volumes: Vec<String>,
    /// How the program's health is checked.
    pub health: HealthCheck,
    /// The shell for the line of a health check, with its arguments; empty means `/bin/sh -c`.
    pub shell: Vec<String>,
    /// Its labels.
    pub labels: Labels,
}

impl ImageConfig {
    /// Program and arguments of a machine. The machine's command replaces the image's command and keeps its entry
    /// point; the machine's own entry point replaces both.
    pub fn command_of(&self, spec: &MachineSpec) -> Vec<String> {
        let (entrypoint, command) = match &spec.options.entrypoint {
            Some(own) => (own, &spec.command),
            None if spec.command.is_empty() => (&self.entrypoint, &self.command),
            None => (&self.entrypoint, &spec.command),
        };
        // `ENTRYPOINT [""]` takes that of the image below away.
        let entrypoint = if *entrypoint == [""] { &[] } else { &entrypoint[..] };
        entrypoint.iter().chain(command).cloned().collect()
    }

    /// The machine's options, with the image's values where the machine sets none.
    pub fn options_of(&self, spec: &MachineSpec) -> MachineOptions {
        let first = |own: &String, image: &String| if own.is_empty() { image.clone() } else { own.clone() };
        let own = &spec.options;
        let program = self.command_of(spec).into_iter().next().unwrap_or_default();
        let mut health = own.health.over(&self.health);
        if let ([form, line], false) = (&health.test[..], self.shell.is_empty())
            && form == "CMD-SHELL"
        {
            health.test = [&["CMD".to_owned()], &self.shell[..], std::slice::from_ref(line)].concat();
        }
        MachineOptions {
            user: first(&own.user, &self.user),
            workdir: first(&own.workdir, &self.workdir),
            stop_signal: first(&own.stop_signal, &self.stop_signal),
            health,
            init: if own.init == Init::Auto { Init::of(&program) } else { own.init },
            ..own.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn a_command_keeps_the_entry_point_and_an_entry_point_replaces_both() {
        let image =
            ImageConfig { entrypoint: words(&["/run", "-v"]), command: words(&["serve"]), ..Default::default() };
        let of = |entrypoint: Option<&[&str]>, command: &[&str]| {
            let mut spec = MachineSpec::new("web".parse().unwrap());
            (spec.options.entrypoint, spec.command) = (entrypoint.map(words), words(command));
            image.command_of(&spec)
        };
        assert_eq!(of(None, &[]), words(&["/run", "-v", "serve"]));
        assert_eq!(of(None, &["check"]), words(&["/run", "-v", "check"]));
        assert_eq!(of(Some(&["/bin/sh"]), &[]), words(&["/bin/sh"]));
        assert_eq!(of(Some(&[]), &["ls", "/"]), words(&["ls", "/"]));
        let emptied = ImageConfig { entrypoint: words(&[""]), ..image.clone() };
        assert_eq!(emptied.command_of(&MachineSpec::new("web".parse().unwrap())), words(&["serve"]));
    }

    #[test]
    fn the_line_of_a_health_check_runs_in_the_images_shell() {
        let image = ImageConfig { shell: words(&["/bin/bash", "-ec"]), ..Default::default() };
        let mut spec = MachineSpec::new("web".parse().unwrap());
        spec.options.health.test = words(&["CMD-SHELL", "true"]);
        assert_eq!(image.options_of(&spec).health.test, words(&["CMD", "/bin/bash", "-ec", "true"]));
    }

    #[test]
    fn the_images_words_hold_where_the_machine_has_none() {
        let image = ImageConfig { user: "nginx".into(), workdir: "/srv".into(), ..Default::default() };
        let mut spec = MachineSpec::new("web".parse().unwrap());
        spec.options.user = "1000:1000".into();
        spec.command = words(&["/lib/systemd/systemd"]);
        let options = image.options_of(&spec);
        assert_eq!((options.user.as_str(), options.workdir.as_str()), ("1000:1000", "/srv"));
        assert_eq!(options.init, Init::Systemd);
    }
}
