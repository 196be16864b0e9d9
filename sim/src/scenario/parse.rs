//! Parser for scenario scripts. Errors include the line and column.

use std::collections::BTreeSet;
use std::time::Duration;

use thiserror::Error;

use super::{
    DatabaseRequest, Expectation, HostGroup, HostRequest, Interrupt, InterruptTarget, Layout, MoveKill, PHASES,
    Scenario, ScriptAction, SiteStep, Step, StepKind, TransferStep, Victim,
};
use crate::faults::Faults;
use crate::ids::HostId;
use crate::limits::{RUN_MAX, SCENARIO_LINES_MAX, SCENARIO_NODES_MAX, WALL_SKEW_MAX};
use crate::site::Site;

#[derive(Debug, Error, PartialEq, Eq)]
#[error("line {line}, column {column}: {problem}")]
pub struct ScenarioError {
    /// 1-based line number.
    pub line: usize,
    /// 1-based column, in characters.
    pub column: usize,
    pub problem: String,
}

/// Maximum length of an error message, which may quote the script.
const PROBLEM_CHARS_MAX: usize = 600;

/// The words of one line.
struct Tokens<'a> {
    line: usize,
    text: &'a str,
    tokens: Vec<(usize, &'a str)>,
    next: usize,
    /// The column after the last word.
    end_column: usize,
    /// Whether the script has the setting `sites`.
    has_sites: bool,
    /// Whether the script has the setting `database`.
    has_database: bool,
}

impl<'a> Tokens<'a> {
    fn new(line: usize, text: &'a str) -> Self {
        let code = text.split('#').next().unwrap_or_default();
        let column_of = |word: &str| code[..word.as_ptr() as usize - code.as_ptr() as usize].chars().count() + 1;
        let tokens = code.split_whitespace().map(|word| (column_of(word), word)).collect();
        let end = code.trim_end().chars().count() + 1;
        Tokens { line, text: code.trim(), tokens, next: 0, end_column: end, has_sites: false, has_database: false }
    }

    /// An error at the column of the last word read.
    fn error(&self, problem: impl Into<String>) -> ScenarioError {
        let at = self.next.saturating_sub(1).min(self.tokens.len().saturating_sub(1));
        let column = self.tokens.get(at).map_or(1, |(column, _)| *column);
        let problem: String = problem.into().chars().take(PROBLEM_CHARS_MAX).collect();
        ScenarioError { line: self.line, column, problem }
    }

    fn take(&mut self, expected: &str) -> Result<&'a str, ScenarioError> {
        let Some((_, word)) = self.tokens.get(self.next).copied() else {
            return Err(ScenarioError {
                line: self.line,
                column: self.end_column,
                problem: format!("unexpected end of line: expected {expected}"),
            });
        };
        self.next += 1;
        Ok(word)
    }

    fn eat(&mut self, word: &str) -> bool {
        let found = self.tokens.get(self.next).is_some_and(|(_, next)| *next == word);
        self.next += usize::from(found);
        found
    }

    fn expect(&mut self, word: &str) -> Result<(), ScenarioError> {
        match self.take(&format!("{word:?}"))? {
            found if found == word => Ok(()),
            found => Err(self.error(format!("expected {word:?}, found {found:?}"))),
        }
    }

    fn parse_number<T: std::str::FromStr>(&mut self, expected: &str) -> Result<T, ScenarioError> {
        let word = self.take(expected)?;
        word.parse().map_err(|_| self.error(format!("expected {expected}, found {word:?}")))
    }

    /// Parses a duration such as `300ms` or `20s` into microseconds. The maximum is `RUN_MAX`.
    fn parse_time(&mut self) -> Result<u64, ScenarioError> {
        self.parse_time_up_to(RUN_MAX)
    }

    fn parse_time_up_to(&mut self, max: Duration) -> Result<u64, ScenarioError> {
        let word = self.take("a duration such as 20s or 300ms")?;
        let (digits, unit) = match (word.strip_suffix("ms"), word.strip_suffix('s')) {
            (Some(digits), _) => (digits, 1_000),
            (None, Some(digits)) => (digits, 1_000_000),
            (None, None) => ("", 0),
        };
        let number = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
        let number = number.filter(|us| u128::from(*us) <= max.as_micros());
        number.ok_or_else(|| self.error(format!("invalid duration {word:?}: expected a value such as 20s or 300ms")))
    }

    fn parse_choice<T: Copy>(&mut self, what: &str, choices: &[(T, &str)]) -> Result<T, ScenarioError> {
        let names = choices.iter().map(|(_, name)| *name).collect::<Vec<_>>().join(", ");
        let word = self.take(&format!("a {what} ({names})"))?;
        let matched = choices.iter().find(|(_, name)| *name == word).map(|(choice, _)| *choice);
        matched.ok_or_else(|| self.error(format!("invalid {what} {word:?}: expected one of {names}")))
    }

    fn eat_site(&mut self, nodes: u64) -> Option<Site> {
        Site::ALL.into_iter().find(|site| self.has_sites && !site.hosts(nodes).is_empty() && self.eat(site.name()))
    }

    fn parse_group(&mut self, nodes: u64) -> Result<HostGroup, ScenarioError> {
        let needs_site = self.has_sites && self.eat("site");
        match self.eat_site(nodes) {
            Some(site) => return Ok(HostGroup::Hosts(site.hosts(nodes))),
            None if needs_site => return Err(self.error("expected the name of a site, such as ams")),
            None => {}
        }
        let word = self.take("leader, follower, others, or hosts such as h1,h3")?;
        match word {
            "leader" => return Ok(HostGroup::Leader),
            "follower" => return Ok(HostGroup::Follower),
            "others" => return Ok(HostGroup::Others),
            _ => {}
        }
        let host = |name: &str| {
            let matched = (1..=nodes).map(HostId).find(|host| host.to_string() == name);
            matched.ok_or_else(|| {
                self.error(format!("invalid host {name:?}: expected leader, follower, others, or h1 to h{nodes}"))
            })
        };
        let hosts: Vec<HostId> = word.split(',').map(host).collect::<Result<_, _>>()?;
        let duplicate = hosts.iter().enumerate().find(|(at, host)| hosts[..*at].contains(host));
        match duplicate {
            Some((_, host)) => Err(self.error(format!("duplicate host {host}"))),
            None => Ok(HostGroup::Hosts(hosts)),
        }
    }

    fn expect_end(&mut self) -> Result<(), ScenarioError> {
        match self.tokens.get(self.next) {
            None => Ok(()),
            Some((_, word)) => {
                let word = word.to_owned();
                self.next += 1;
                Err(self.error(format!("expected end of line, found {word:?}")))
            }
        }
    }
}

/// Keywords of the actions that take a target.
const VERBS: [&str; 20] = [
    "cut",
    "slow",
    "crash",
    "kill",
    "pause",
    "stop-clock",
    "wall",
    "slow-disk",
    "fill-disk",
    "fail-syncs",
    "mend",
    "end-machine",
    "fail-starts",
    "hang",
    "rot",
    "lose-disk",
    "leave",
    "busy",
    "strike",
    "hide",
];

/// Parses the duration of an action, such as `for 2s`.
fn parse_duration(tokens: &mut Tokens<'_>) -> Result<u64, ScenarioError> {
    tokens.expect("for")?;
    match tokens.parse_time()? {
        0 => Err(tokens.error("duration must be greater than zero")),
        length => Ok(length),
    }
}

/// Parses the daemon to kill, the phase of the move, and the downtime, such as `source in switch for 2s`.
fn parse_move_kill(tokens: &mut Tokens<'_>) -> Result<ScriptAction, ScenarioError> {
    let names = Victim::ALL.map(|(_, name)| name).join(", ");
    let word = tokens.take(&format!("a kill target ({names})"))?;
    let matched = Victim::ALL.into_iter().find(|(_, name)| *name == word);
    let (victim, _) =
        matched.ok_or_else(|| tokens.error(format!("invalid kill target {word:?}: expected one of {names}")))?;
    tokens.expect("in")?;
    let word = tokens.take("a migration phase")?;
    let matched = PHASES.into_iter().find(|phase| *phase == word);
    let phase = matched.ok_or_else(|| {
        tokens.error(format!("invalid migration phase {word:?}: expected one of {}", PHASES.join(", ")))
    })?;
    Ok(ScriptAction::MoveKill(MoveKill { victim, phase, down_us: parse_duration(tokens)?, scripted: true }))
}

/// Parses the rest of a line such as `transfer interrupting source in prepared for 2s`.
fn parse_transfer(tokens: &mut Tokens<'_>) -> Result<SiteStep, ScenarioError> {
    if !tokens.eat("interrupting") {
        return Ok(SiteStep::Transfer(None));
    }
    let target = tokens.parse_choice("target", &InterruptTarget::ALL)?;
    tokens.expect("in")?;
    let step = tokens.parse_choice("transfer step", &TransferStep::ALL)?;
    Ok(SiteStep::Transfer(Some(Interrupt { target, step, length_us: parse_duration(tokens)? })))
}

/// Parses the rest of a setting such as `database service copies 2`.
fn parse_layout(tokens: &mut Tokens<'_>) -> Result<Layout, ScenarioError> {
    let is_service = tokens.parse_choice("kind", &[(false, "machine"), (true, "service")])?;
    tokens.expect("copies")?;
    Ok(Layout { is_service, copies: tokens.parse_choice("number of copies", &[(0, "0"), (1, "1"), (2, "2")])? })
}

/// Parses the rest of an operator's request. `None` if `verb` starts none.
fn parse_request(tokens: &mut Tokens<'_>, verb: &str, nodes: u64) -> Result<Option<ScriptAction>, ScenarioError> {
    let on_host = HostRequest::ALL.into_iter().find(|(_, name)| *name == verb);
    Ok(match on_host {
        None if verb != "database" => None,
        _ if !tokens.has_database => return Err(tokens.error(format!("{verb:?} needs the setting \"database\""))),
        None => Some(ScriptAction::Database(tokens.parse_choice("request", &DatabaseRequest::ALL)?)),
        Some((HostRequest::CrashOnSwitch { .. }, _)) => {
            let group = tokens.parse_group(nodes)?;
            Some(ScriptAction::Host(HostRequest::CrashOnSwitch { down_us: parse_duration(tokens)? }, group))
        }
        Some((request, _)) => Some(ScriptAction::Host(request, tokens.parse_group(nodes)?)),
    })
}

fn parse_action(tokens: &mut Tokens<'_>, nodes: u64) -> Result<ScriptAction, ScenarioError> {
    let verb = tokens.take("an action")?;
    match verb {
        "heal" => return Ok(ScriptAction::Heal),
        "transfer" if tokens.has_sites => return parse_transfer(tokens).map(ScriptAction::Site),
        "force" if tokens.has_sites => return Ok(ScriptAction::Site(SiteStep::Force)),
        _ => {}
    }
    if let Some(request) = parse_request(tokens, verb, nodes)? {
        return Ok(request);
    }
    if !VERBS.contains(&verb) {
        return Err(
            tokens.error(format!("invalid action {verb:?}: expected one of expect, heal, {}", VERBS.join(", ")))
        );
    }
    if verb == "strike" {
        return parse_move_kill(tokens);
    }
    let group = tokens.parse_group(nodes)?;
    Ok(match verb {
        "cut" => {
            let both = tokens.eat("from");
            if !both {
                tokens.expect("to")?;
            }
            ScriptAction::Cut { from: group, to: tokens.parse_group(nodes)?, bidirectional: both }
        }
        "slow" => {
            tokens.expect("to")?;
            let to = tokens.parse_group(nodes)?;
            tokens.expect("by")?;
            ScriptAction::Slow(group, to, tokens.parse_time()?)
        }
        "crash" => ScriptAction::Crash(group, parse_duration(tokens)?),
        "kill" => ScriptAction::Kill(group, parse_duration(tokens)?),
        "pause" => ScriptAction::Pause(group, parse_duration(tokens)?),
        "stop-clock" => ScriptAction::StopClock(group, parse_duration(tokens)?),
        "wall" => {
            let back = tokens.eat("back");
            let offset = tokens.parse_time_up_to(WALL_SKEW_MAX)? as i64;
            ScriptAction::SkewClock(group, if back { -offset } else { offset })
        }
        "slow-disk" => ScriptAction::SlowDisk(group, tokens.parse_time()?),
        "fill-disk" => ScriptAction::FillDisk(group),
        "fail-syncs" => ScriptAction::FailSyncs(group, tokens.parse_number("a number of syncs")?),
        "hide" => ScriptAction::EnableNat(group),
        "mend" => ScriptAction::RepairDisk(group),
        "end-machine" => ScriptAction::KillMachine(group),
        "hang" => ScriptAction::Hang(group, parse_duration(tokens)?),
        "rot" => ScriptAction::BitRot(group, parse_duration(tokens)?),
        "lose-disk" => ScriptAction::LoseDisk(group, parse_duration(tokens)?),
        "leave" => ScriptAction::Leave(group),
        "busy" => ScriptAction::Busy(group, tokens.parse_time()?),
        _ => ScriptAction::FailStarts(group, tokens.parse_number("a number of starts")?),
    })
}

fn parse_expectation(tokens: &mut Tokens<'_>, nodes: u64) -> Result<Expectation, ScenarioError> {
    match tokens.take("a condition")? {
        "leader" => Ok(Expectation::Leader(tokens.eat("other"))),
        "primary" if tokens.has_sites => Ok(Expectation::Primary(tokens.eat_site(nodes))),
        "database" if tokens.has_database => match tokens.parse_choice("state", &[(true, "on"), (false, "down")])? {
            true => Ok(Expectation::Database(Some(tokens.parse_group(nodes)?))),
            false => Ok(Expectation::Database(None)),
        },
        "reached" => Ok(Expectation::Reached(tokens.take("the name of a counter")?.to_owned())),
        "machines" => Ok(Expectation::Machines),
        "volumes" => Ok(Expectation::Volumes),
        "relayed" => Ok(Expectation::Relayed(tokens.parse_group(nodes)?)),
        "term" => Ok(Expectation::Term(tokens.parse_number("a term")?)),
        "voters" => {
            let voters = tokens.parse_number("a number of voters")?;
            if !(1..=nodes).contains(&(voters as u64)) {
                return Err(tokens.error(format!("invalid number of voters: expected 1-{nodes}")));
            }
            Ok(Expectation::Voters(voters))
        }
        "writes" => Ok(Expectation::Writes(tokens.parse_group(nodes)?, true)),
        "no" => {
            tokens.expect("writes")?;
            Ok(Expectation::Writes(tokens.parse_group(nodes)?, false))
        }
        verb @ ("sees" | "misses") => {
            let (observers, targets) = (tokens.parse_group(nodes)?, tokens.parse_group(nodes)?);
            Ok(Expectation::Sees(observers, targets, verb == "sees"))
        }
        other => Err(tokens.error(format!(
            "invalid condition {other:?}: expected one of leader, machines, volumes, term, voters, writes, no \
             writes, sees, misses, relayed, reached"
        ))),
    }
}

/// Decodes a script as UTF-8. An error gives the position of the first invalid byte.
pub fn decode(bytes: &[u8]) -> Result<&str, ScenarioError> {
    str::from_utf8(bytes).map_err(|error| {
        let valid_prefix = String::from_utf8_lossy(&bytes[..error.valid_up_to()]);
        let last_line = valid_prefix.rsplit('\n').next().unwrap_or_default();
        let (line, column) = (valid_prefix.matches('\n').count() + 1, last_line.chars().count() + 1);
        ScenarioError { line, column, problem: "invalid UTF-8".to_owned() }
    })
}

/// Parses a script. `calm` is the length of the fault-free phase at the end of the run.
pub fn parse(text: &str, calm: Duration) -> Result<Scenario, ScenarioError> {
    let faults = Faults::of([]);
    let mut scenario =
        Scenario { seed: 1, nodes: 3, has_sites: false, database: None, seconds: 60, faults, steps: Vec::new() };
    let mut directives = BTreeSet::new();
    for (index, line) in text.lines().enumerate() {
        let (has_sites, has_database) = (scenario.has_sites, scenario.database.is_some());
        let mut tokens = Tokens { has_sites, has_database, ..Tokens::new(index + 1, line) };
        if tokens.tokens.is_empty() {
            continue;
        }
        if index >= SCENARIO_LINES_MAX {
            return Err(tokens.error(format!("the script exceeds the limit of {SCENARIO_LINES_MAX} lines")));
        }
        let is_step = parse_line(&mut tokens, &mut scenario, calm)?;
        tokens.expect_end()?;
        if is_step {
            continue;
        }
        tokens.next = 1;
        if !scenario.steps.is_empty() {
            return Err(tokens.error("settings must come before the first step"));
        }
        let (_, directive) = tokens.tokens[0];
        if !directives.insert(directive) {
            return Err(tokens.error(format!("duplicate setting {directive:?}")));
        }
    }
    Ok(scenario)
}

/// Parses one line into `scenario`. Returns `true` for a timed step and `false` for a setting.
fn parse_line(tokens: &mut Tokens<'_>, scenario: &mut Scenario, calm: Duration) -> Result<bool, ScenarioError> {
    match tokens.take("a keyword")? {
        "seed" => scenario.seed = tokens.parse_number("a seed")?,
        "sites" if tokens.has_database => return Err(tokens.error("a run with a database cannot have sites")),
        "database" if tokens.has_sites => return Err(tokens.error("a run with sites cannot have a database")),
        "database" => scenario.database = Some(parse_layout(tokens)?),
        "sites" => scenario.has_sites = true,
        "nodes" => {
            scenario.nodes = tokens.parse_number("a number of nodes")?;
            if !(1..=SCENARIO_NODES_MAX).contains(&scenario.nodes) {
                return Err(tokens.error(format!("invalid number of nodes: expected 1-{SCENARIO_NODES_MAX}")));
            }
        }
        "seconds" => {
            scenario.seconds = tokens.parse_number("a number of seconds")?;
            if !(calm.as_secs() + 5..=RUN_MAX.as_secs()).contains(&scenario.seconds) {
                return Err(tokens.error(format!(
                    "invalid number of seconds: expected {}-{}",
                    calm.as_secs() + 5,
                    RUN_MAX.as_secs()
                )));
            }
        }
        "faults" => {
            let list = tokens.take("a list of faults")?;
            scenario.faults = list.parse().map_err(|error| tokens.error(format!("{error}")))?;
        }
        "at" => {
            let step = parse_step(tokens, scenario, calm)?;
            scenario.steps.push(step);
            return Ok(true);
        }
        other => {
            return Err(tokens.error(format!(
                "invalid keyword {other:?}: expected one of seed, nodes, seconds, faults, sites, database, at"
            )));
        }
    }
    Ok(false)
}

fn parse_step(tokens: &mut Tokens<'_>, scenario: &Scenario, calm: Duration) -> Result<Step, ScenarioError> {
    let at_us = tokens.parse_time()?;
    if scenario.steps.last().is_some_and(|last| last.at_us > at_us) {
        return Err(tokens.error("steps must be in chronological order"));
    }
    let end_us = scenario.seconds * 1_000_000;
    let calm_us = end_us - calm.as_micros() as u64;
    let kind = if tokens.eat("expect") {
        if at_us >= end_us {
            return Err(tokens.error(format!("the step must come before the end of the run at {} s", scenario.seconds)));
        }
        StepKind::Expect(parse_expectation(tokens, scenario.nodes)?)
    } else {
        if at_us >= calm_us {
            return Err(tokens.error(format!(
                "actions are not allowed in the fault-free phase, which starts at {} s",
                calm_us / 1_000_000
            )));
        }
        StepKind::Do(parse_action(tokens, scenario.nodes)?)
    };
    Ok(Step { at_us, text: tokens.text.split_whitespace().collect::<Vec<_>>().join(" "), kind })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALM: Duration = Duration::from_secs(15);

    #[test]
    fn parses_a_script() {
        let text = "# a cut\nnodes 5\nseconds 50 # short\n\nat 10s cut leader to others\nat 12s expect leader other\n\
                    at 12500ms slow-disk h1,h2 80ms\nat 49s expect no writes h5\n";
        let scenario = parse(text, CALM).unwrap();
        assert_eq!((scenario.nodes, scenario.seconds, scenario.steps.len()), (5, 50, 4));
        let cut = ScriptAction::Cut { from: HostGroup::Leader, to: HostGroup::Others, bidirectional: false };
        let first = Step { at_us: 10_000_000, text: "at 10s cut leader to others".to_owned(), kind: StepKind::Do(cut) };
        assert_eq!(scenario.steps[0], first);
        let slow = ScriptAction::SlowDisk(HostGroup::Hosts(vec![HostId(1), HostId(2)]), 80_000);
        assert_eq!((scenario.steps[2].at_us, &scenario.steps[2].kind), (12_500_000, &StepKind::Do(slow)));
        let silent = Expectation::Writes(HostGroup::Hosts(vec![HostId(5)]), false);
        assert_eq!(scenario.steps[3].kind, StepKind::Expect(silent));
    }

    #[test]
    fn invalid_utf8_reports_line_and_column() {
        assert_eq!(decode("nodes 3 # fünf\n".as_bytes()), Ok("nodes 3 # fünf\n"));
        for (bytes, position) in [
            (&b"\xff"[..], "line 1, column 1"),
            (b"nodes 3\r\nat 9s \xffheal\n", "line 2, column 7"),
            (b"# f\xc3\xbcnf \xc3", "line 1, column 8"),
        ] {
            assert_eq!(decode(bytes).unwrap_err().to_string(), format!("{position}: invalid UTF-8"));
        }
    }

    #[test]
    fn syntax_errors_report_line_and_column() {
        let cases = [
            ("nodes x", "line 1, column 7: expected a number of nodes, found \"x\""),
            ("nodes 0", "line 1, column 7: invalid number of nodes: expected 1-"),
            ("\nwhatever", "line 2, column 1: invalid keyword \"whatever\": expected one of seed, nodes"),
            ("at 10s explode h1", "line 1, column 8: invalid action \"explode\": expected one of expect, heal, cut"),
            (
                "at 10s pause h4 for 2s",
                "line 1, column 14: invalid host \"h4\": expected leader, follower, others, or h1 to h3",
            ),
            ("at 10s pause h1", "line 1, column 16: unexpected end of line: expected \"for\""),
            ("   nodes ", "line 1, column 9: unexpected end of line: expected a number of nodes"),
            ("at 10s crash h01 for 2s", "line 1, column 14: invalid host \"h01\""),
            ("at 10m heal", "line 1, column 4: invalid duration \"10m\""),
            ("at 10s heal now", "line 1, column 13: expected end of line, found \"now\""),
            ("at 50s heal", "line 1, column 4: actions are not allowed in the fault-free phase, which starts at 45 s"),
            ("at 70s expect leader", "line 1, column 8: the step must come before the end of the run at 60 s"),
            ("at 9s heal\nat 8s heal", "line 2, column 4: steps must be in chronological order"),
            ("at 9s heal\nnodes 4", "line 2, column 1: settings must come before"),
            ("nodes 3\n\n nodes 4", "line 3, column 2: duplicate setting \"nodes\""),
            ("at 9s expect voters 4", "line 1, column 21: invalid number of voters: expected 1-3"),
            ("at 9s pause h1,h2,h1 for 2s", "line 1, column 13: duplicate host h1"),
            ("at 9s pause h1 for 0s", "line 1, column 20: duration must be greater than zero"),
            ("at 9s drain h1", "line 1, column 7: \"drain\" needs the setting \"database\""),
            ("database machine copies 9", "line 1, column 25: invalid number of copies"),
            ("sites\ndatabase machine copies 1", "line 2, column 1: a run with sites cannot have a database"),
            ("faults gremlins", "line 1, column 8: invalid fault \"gremlins\""),
            ("at 9s cut h1 und h2", "line 1, column 14: expected \"to\", found \"und\""),
            (
                "at 9s strike h1 in switch for 2s",
                "line 1, column 14: invalid kill target \"h1\": expected one of source, destination",
            ),
            (
                "at 9s strike copy in haste for 2s",
                "line 1, column 22: invalid migration phase \"haste\": expected one of preflight, sync",
            ),
        ];
        for (text, reason) in cases {
            let error = parse(text, CALM).unwrap_err().to_string();
            assert!(error.starts_with(reason), "{text:?}: {error}");
        }
    }
}
