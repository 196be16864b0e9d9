//! State, rendering and key handling of the interactive `smartnode top` screen. Does no I/O.

use super::keys::Key;
use crate::output;

/// `(resource kind, abbreviation)` pairs. The `:` prompt accepts the abbreviation or any prefix of the kind.
pub(crate) const RESOURCE_KINDS: [(&str, &str); 6] =
    [("machine", "po"), ("service", "svc"), ("node", "no"), ("volume", "pv"), ("project", "pr"), ("network", "net")];

const HELP: &str = "\
:machines :services :nodes :volumes :projects :networks   switch view (or press 1 to 6)
j k, arrows, g G, Ctrl-F Ctrl-B   down, up, first, last, page down, page up
/TEXT     filter lines
Enter d   describe
l         show machine or project logs
s         open a shell in a machine; scale a service
r         restart a machine; drain a node
c u       cordon or uncordon a node
Ctrl-D    delete a machine or a service
Esc       back
q, :q     quit";
const KEY_HINTS: &str =
    ": views  / filter  d describe  l log  s shell or scale  r restart  Ctrl-D delete  ? help  q quit";

/// An action on the selected resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    /// The resource kind, from [`RESOURCE_KINDS`].
    pub kind: &'static str,
    pub name: String,
    /// The CLI subcommand, such as `restart` or `delete`.
    pub verb: &'static str,
    /// The new replica count, if `verb` is `scale`.
    pub replicas: Option<u32>,
}

impl Change {
    /// The equivalent command line.
    pub(crate) fn command_line(&self) -> String {
        let number = self.replicas.map(|replicas| format!("={replicas}")).unwrap_or_default();
        match self.name.split_once('/') {
            Some((tenant, name)) => format!("smartnode {} {} {name}{number} --tenant {tenant}", self.kind, self.verb),
            None => format!("smartnode {} {} {}{number}", self.kind, self.verb, self.name),
        }
    }
}

/// The side effect of a key press. The event loop in the parent module executes it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Quit,
    /// Reload the current view.
    Refresh,
    Shell(String),
    Change(Change),
}

/// A text that is shown instead of the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TextView {
    Help,
    Description(String),
    Log(String),
}

#[derive(Debug, Default)]
enum Prompt {
    #[default]
    None,
    SwitchView(String),
    Filter,
    Scale(Change, String),
    Confirm(Change),
}

#[derive(Debug, Default)]
pub(crate) struct Screen {
    /// The displayed resource kind, as an index into [`RESOURCE_KINDS`].
    kind_index: usize,
    /// The cluster summary.
    pub header: Vec<String>,
    pub columns: &'static [&'static str],
    /// The name and cells of each resource.
    pub rows: Vec<(String, Vec<String>)>,
    pub text_view: Option<TextView>,
    pub lines: Vec<String>,
    pub message: String,
    /// Name of the selected resource. Unlike an index, a name stays valid when the list changes.
    selected: Option<String>,
    /// Index of the first visible line. `None` keeps a text view scrolled to the bottom.
    scroll_offset: Option<usize>,
    /// Number of visible lines.
    height: usize,
    filter: String,
    prompt: Prompt,
}

/// Edits a line that is being typed.
fn edit_line(line: &mut String, key: Key) {
    match key {
        Key::Char(char) if line.len() < 256 => line.push(char),
        Key::Backspace => drop(line.pop()),
        _ => {}
    }
}

impl Screen {
    /// The resource kind of the current list.
    pub(crate) fn kind(&self) -> &'static str {
        RESOURCE_KINDS[self.kind_index].0
    }

    fn matches_filter(&self, text: &str) -> bool {
        self.filter.is_empty() || text.to_lowercase().contains(&self.filter.to_lowercase())
    }

    /// The rows that match the filter, and the index of the selected one.
    fn filtered_rows(&self) -> (Vec<&(String, Vec<String>)>, usize) {
        let rows: Vec<_> = self.rows.iter().filter(|(_, cells)| self.matches_filter(&cells.join(" "))).collect();
        let index = rows.iter().position(|(name, _)| Some(name) == self.selected.as_ref());
        (rows, index.unwrap_or(0))
    }

    fn switch_view(&mut self, kind_index: usize, text: Option<TextView>) -> Option<Effect> {
        if kind_index != self.kind_index {
            (self.kind_index, self.selected, self.rows) = (kind_index, None, Vec::new());
        }
        self.lines = if text == Some(TextView::Help) { HELP.lines().map(str::to_owned).collect() } else { Vec::new() };
        (self.scroll_offset, self.filter) =
            (if matches!(text, Some(TextView::Log(_))) { None } else { Some(0) }, String::new());
        self.text_view = text;
        Some(Effect::Refresh)
    }

    fn move_cursor(&mut self, delta: isize) {
        if self.text_view.is_some() {
            let end = self.lines.iter().filter(|line| self.matches_filter(line)).count().saturating_sub(self.height);
            self.scroll_offset =
                Some(self.scroll_offset.unwrap_or(end).saturating_add_signed(delta)).filter(|top| *top < end);
            return;
        }
        let (rows, index) = self.filtered_rows();
        self.selected = rows.get(index.saturating_add_signed(delta)).or(rows.last()).map(|(name, _)| name.clone());
    }

    pub(crate) fn handle_key(&mut self, key: Key) -> Option<Effect> {
        self.message.clear();
        match (std::mem::take(&mut self.prompt), key) {
            (_, Key::Control('c')) => return Some(Effect::Quit),
            (Prompt::None, key) => return self.handle_navigation_key(key),
            (Prompt::Confirm(change), Key::Char('y')) => return Some(Effect::Change(change)),
            (Prompt::Filter, Key::Escape) => self.filter.clear(),
            (Prompt::Confirm(_), _) | (_, Key::Escape) | (Prompt::Filter, Key::Enter) => {}
            (Prompt::SwitchView(word), Key::Enter) if matches!(word.as_str(), "q" | "quit") => {
                return Some(Effect::Quit);
            }
            (Prompt::SwitchView(word), Key::Enter) => {
                match RESOURCE_KINDS
                    .iter()
                    .position(|(kind, short)| word == *short || format!("{kind}s").starts_with(&word))
                {
                    Some(list) => return self.switch_view(list, None),
                    None => self.message = format!("unknown view {word:?}; press ? for help"),
                }
            }
            (Prompt::Scale(change, number), Key::Enter) => match number.trim().parse() {
                Ok(number) => self.prompt = Prompt::Confirm(Change { replicas: Some(number), ..change }),
                Err(_) => self.message = format!("invalid number {number:?}"),
            },
            (mut prompt, key) => {
                match &mut prompt {
                    Prompt::SwitchView(line) | Prompt::Scale(_, line) => edit_line(line, key),
                    _ => edit_line(&mut self.filter, key),
                }
                self.prompt = prompt;
            }
        }
        None
    }

    fn handle_navigation_key(&mut self, key: Key) -> Option<Effect> {
        let page = self.height.max(1) as isize;
        match key {
            Key::Char('j') | Key::Down => self.move_cursor(1),
            Key::Char('k') | Key::Up => self.move_cursor(-1),
            Key::Control('f') | Key::PageDown => self.move_cursor(page),
            Key::Control('b') | Key::PageUp => self.move_cursor(-page),
            Key::Char('g') | Key::Home => self.move_cursor(isize::MIN),
            Key::Char('G') | Key::End => self.move_cursor(isize::MAX),
            Key::Char(':') => self.prompt = Prompt::SwitchView(String::new()),
            Key::Char('/') => (self.prompt, self.filter) = (Prompt::Filter, String::new()),
            Key::Char('?') => return self.switch_view(self.kind_index, Some(TextView::Help)),
            Key::Char(digit @ '1'..='6') => return self.switch_view(digit as usize - '1' as usize, None),
            Key::Escape if !self.filter.is_empty() => self.filter.clear(),
            Key::Escape | Key::Char('q') if self.text_view.is_some() => return self.switch_view(self.kind_index, None),
            Key::Char('q') => return Some(Effect::Quit),
            key if self.text_view.is_none() => return self.handle_action_key(key),
            _ => {}
        }
        None
    }

    /// Handles a key that acts on the selected resource.
    fn handle_action_key(&mut self, key: Key) -> Option<Effect> {
        let (rows, index) = self.filtered_rows();
        let (kind, name) = (self.kind(), rows.get(index)?.0.clone());
        self.selected = Some(name.clone());
        let change = |verb| Change { kind, name: name.clone(), verb, replicas: None };
        self.prompt = match (kind, key) {
            (_, Key::Enter | Key::Char('d' | 'y')) => {
                return self.switch_view(self.kind_index, Some(TextView::Description(name)));
            }
            ("machine" | "project", Key::Char('l')) => {
                return self.switch_view(self.kind_index, Some(TextView::Log(name)));
            }
            ("machine", Key::Char('s')) => return Some(Effect::Shell(name)),
            ("service", Key::Char('s')) => Prompt::Scale(change("scale"), String::new()),
            ("machine", Key::Char('r')) => Prompt::Confirm(change("restart")),
            ("machine" | "service", Key::Control('d')) => Prompt::Confirm(change("delete")),
            ("node", Key::Char('r')) => Prompt::Confirm(change("drain")),
            ("node", Key::Char('c')) => Prompt::Confirm(change("cordon")),
            ("node", Key::Char('u')) => Prompt::Confirm(change("uncordon")),
            _ => Prompt::None,
        };
        None
    }

    /// Returns the title, the lines below it, and the index of the selected line.
    fn render_body(&mut self) -> (String, Vec<String>, Option<usize>) {
        if let Some(text) = &self.text_view {
            let lines: Vec<&String> = self.lines.iter().filter(|line| self.matches_filter(line)).collect();
            let end = lines.len().saturating_sub(self.height);
            let title = match text {
                TextView::Help => "keys".to_owned(),
                TextView::Description(name) => format!("{} {name}", self.kind()),
                TextView::Log(name) => format!("logs for {name}"),
            };
            let lines = lines.into_iter().skip(self.scroll_offset.unwrap_or(end).min(end)).take(self.height);
            return (title, lines.cloned().collect(), None);
        }
        let ((rows, index), height) = (self.filtered_rows(), self.height.saturating_sub(1).max(1));
        let top = self.scroll_offset.unwrap_or(0).clamp((index + 1).saturating_sub(height), index);
        let cells: Vec<_> = rows.iter().skip(top).take(height).map(|(_, cells)| cells.clone()).collect();
        let (title, selected) =
            (format!("{}s ({})", self.kind(), rows.len()), (!rows.is_empty()).then(|| index - top + 1));
        self.scroll_offset = Some(top);
        (title, output::format_table(self.columns, &cells).lines().map(str::to_owned).collect(), selected)
    }

    /// Renders a frame for a terminal of this size. Control characters in untrusted text are blanked.
    pub(crate) fn draw(&mut self, rows: usize, columns: usize) -> String {
        let head: Vec<String> = self.header.iter().take(rows / 3).cloned().collect();
        self.height = rows.saturating_sub(head.len() + 3).max(1);
        let (title, body, selected) = self.render_body();
        let footer = match &self.prompt {
            Prompt::SwitchView(word) => format!(":{word}"),
            Prompt::Filter => format!("/{}", self.filter),
            Prompt::Scale(change, number) => format!("replicas for {}: {number}", change.name),
            Prompt::Confirm(change) => format!("{}? [y/N]", change.command_line()),
            Prompt::None if self.message.is_empty() => KEY_HINTS.to_owned(),
            Prompt::None => self.message.clone(),
        };
        let title = if self.filter.is_empty() { title } else { format!("{title} matching {:?}", self.filter) };
        let mut lines: Vec<(&str, String)> = head.into_iter().map(|line| ("", line)).collect();
        lines.extend([("", String::new()), ("\u{1b}[1m", title)]);
        let style = |index| if selected == Some(index) { "\u{1b}[7m" } else { "" };
        lines.extend(body.into_iter().enumerate().map(|(index, line)| (style(index), line)));
        lines.resize(rows.saturating_sub(1), ("", String::new()));
        lines.push(("", footer));
        let plain = |char: char| if char.is_control() { ' ' } else { char };
        let written = lines.iter().map(|(style, line)| {
            format!("\u{1b}[2K{style}{}\u{1b}[m", line.chars().map(plain).take(columns).collect::<String>())
        });
        format!("\u{1b}[H{}", written.collect::<Vec<_>>().join("\r\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::keys;
    use super::*;

    fn rows(names: &[&str]) -> Vec<(String, Vec<String>)> {
        names.iter().map(|name| ((*name).to_owned(), vec![(*name).to_owned()])).collect()
    }

    fn type_keys(screen: &mut Screen, text: &str) -> Option<Effect> {
        keys::parse(text.as_bytes()).into_iter().map(|key| screen.handle_key(key)).last().flatten()
    }

    #[test]
    fn action_targets_the_selection_and_needs_confirmation() {
        let mut screen = Screen { columns: &["name"], rows: rows(&["a", "db", "web"]), ..Screen::default() };
        type_keys(&mut screen, "j");
        screen.rows = rows(&["db", "new", "web"]);
        assert_eq!(type_keys(&mut screen, "\x04"), None);
        assert!(screen.draw(10, 80).ends_with("smartnode machine delete db? [y/N]\u{1b}[m"));
        assert_eq!(type_keys(&mut screen, "\r"), None, "only y confirms");
        assert_eq!(type_keys(&mut screen, "/WE\rs"), Some(Effect::Shell("web".into())));
        assert_eq!((type_keys(&mut screen, ":svc\r"), screen.kind()), (Some(Effect::Refresh), "service"));
        assert_eq!(type_keys(&mut screen, "\x04y"), None, "nothing is chosen in an empty list");
        screen.rows = rows(&["web"]);
        let Some(Effect::Change(change)) = type_keys(&mut screen, "s13\x7f\ry") else { panic!("no change") };
        assert_eq!(change.command_line(), "smartnode service scale web=1");
        let change = Change { name: "acme/web".into(), ..change };
        assert_eq!(change.command_line(), "smartnode service scale web=1 --tenant acme");
        assert_eq!(type_keys(&mut screen, ":q\r"), Some(Effect::Quit));
    }

    #[test]
    fn selection_stays_visible_at_any_terminal_size() {
        let names: Vec<String> = (0..10_000).map(|number| format!("m{number}")).collect();
        let all = rows(&names.iter().map(String::as_str).collect::<Vec<_>>());
        let mut screen = Screen { columns: &["name"], rows: all, header: vec!["head".into(); 9], ..Screen::default() };
        type_keys(&mut screen, "G");
        let drawn = screen.draw(24, 80);
        assert!(drawn.contains("\u{1b}[7mm9999") && drawn.lines().count() == 24, "{drawn}");
        for size in 0..5 {
            assert_eq!(screen.draw(size, size).lines().count(), size.max(1));
        }
    }

    #[test]
    fn log_view_follows_the_end_and_strips_escapes() {
        let mut screen = Screen { rows: rows(&["web"]), ..Screen::default() };
        type_keys(&mut screen, "l");
        screen.lines = (0..50).map(|number| format!("{number}: \u{1b}]0;title\u{7}\u{9b}2J")).collect();
        let drawn = screen.draw(10, 80);
        assert!(drawn.contains("49:  ]0;title  2J") && !drawn.contains("40:"), "{drawn}");
        type_keys(&mut screen, "g");
        assert!(screen.draw(10, 80).contains("K0: "));
    }
}
