//! Reads the commands of docs/operations/runbook.md.

use std::collections::VecDeque;
use std::fs;

use smartnode_tests::project;

/// The place in the first line of an `sh` block.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Place {
    Fra,
    Ams,
    NewHost,
}

#[derive(Debug, PartialEq)]
pub(super) struct PageCommand {
    pub section: String,
    pub place: Place,
    /// The command line after `smartnode`.
    pub arguments: String,
}

/// The commands that have yet to run, in the order of the page.
pub(super) struct Page {
    commands: VecDeque<PageCommand>,
    /// Headings whose commands have yet to run.
    sections: VecDeque<String>,
}

impl Page {
    pub(super) fn read() -> Self {
        Page::parse(&fs::read_to_string(project::root().join("docs/operations/runbook.md")).expect("the runbook"))
    }

    fn parse(text: &str) -> Self {
        let (mut page, mut lines) = (Page { commands: VecDeque::new(), sections: VecDeque::new() }, text.lines());
        while let Some(line) = lines.next() {
            if line.starts_with("##") {
                page.sections.push_back(line.trim_start_matches(['#', ' ']).to_owned());
            } else if line.trim_start().starts_with("```") {
                assert_eq!(line, "```sh", "the test runs only sh blocks without indentation");
                page.add_block(lines.by_ref().take_while(|line| *line != "```"));
            }
        }
        page
    }

    fn add_block<'a>(&mut self, mut lines: impl Iterator<Item = &'a str>) {
        let section = self.sections.back().expect("a heading before the first block");
        let place = match lines.next() {
            Some("# at fra") => Place::Fra,
            Some("# at ams") => Place::Ams,
            Some("# on the new host") => Place::NewHost,
            other => panic!("{section}: a block must start with its place, not with {other:?}"),
        };
        for line in lines {
            let arguments = line.strip_prefix("smartnode ").filter(|it| !it.contains(['#', '"', '\'', '|', '$', '\\']));
            let arguments = arguments.unwrap_or_else(|| panic!("{section}: {line:?} needs a shell")).to_owned();
            self.commands.push_back(PageCommand { section: section.clone(), place, arguments });
        }
    }

    /// Removes the next section, which must have this heading, and returns its commands.
    pub(super) fn take(&mut self, heading: &str) -> Vec<PageCommand> {
        assert_eq!(self.sections.pop_front().as_deref(), Some(heading), "the test skips a section of the runbook");
        let commands: Vec<_> = std::iter::from_fn(|| self.commands.pop_front_if(|it| it.section == heading)).collect();
        assert!(!commands.is_empty(), "{heading} has no commands");
        commands
    }

    pub(super) fn expect_finished(&self) {
        assert!(self.sections.is_empty(), "the test did not run these sections of the runbook: {:?}", self.sections);
    }
}

#[test]
fn each_section_has_commands_that_the_test_can_run() {
    let mut page = Page::read();
    for heading in page.sections.clone() {
        page.take(&heading);
    }
    page.expect_finished();
}

#[test]
#[should_panic(expected = "did not run these sections")]
fn an_added_section_fails_the_test() {
    let mut page = Page::parse("## Old\n```sh\n# at ams\nsmartnode status\n```\n## New\n");
    assert_eq!(
        page.take("Old"),
        [PageCommand { section: "Old".into(), place: Place::Ams, arguments: "status".into() }]
    );
    page.expect_finished();
}
