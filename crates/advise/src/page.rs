//! Prints a report for a person: first the decision, then what it rests on, then what to do.

use std::fmt::{Display, Formatter, Result};

use crate::report::{Advice, Outlook, Report, SHARD_LOAD};
use crate::verdict::Choice;

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let shards = counted(self.shards.into(), if self.cluster { "cluster shard" } else { "static shard" });
        let origin = if self.shards_proposed { " (proposed; --shards sets another number)" } else { "" };
        writeln!(f, "{} in {:.1} s, placed on {shards}{origin}", counted(self.requests, "request"), self.seconds)?;
        for note in &self.notes {
            wrapped(f, "Note: ", note)?;
        }
        self.write_verdict(f)?;
        if let Some(memory) = &self.memory {
            memory.fmt(f)?;
        }
        self.write_shapes(f)?;
        self.write_cure(f)?;
        self.write_differences(f)?;
        self.write_next_steps(f)
    }
}

impl Report {
    fn write_verdict(&self, f: &mut Formatter<'_>) -> Result {
        let verdict = &self.verdict;
        let headline = match verdict.choice {
            Choice::Weft if self.differences.iter().any(|difference| difference.refused) => "weft fits, except for a few refused requests",
            Choice::Weft if self.cures.is_empty() => "weft fits",
            Choice::Weft => "weft fits, with the cure below",
            Choice::OneServer => "one server is the better choice",
            Choice::ClusterWithTags => "a Redis Cluster with hash tags is the better choice",
        };
        let doubt = if verdict.uncertain { " (uncertain: see the notes above)" } else { "" };
        writeln!(f, "\nVERDICT: {headline}{doubt}")?;
        wrapped(f, "  ", &verdict.reason)?;
        writeln!(f, "\n                  requests    shards' CPU, if one busy server's is 1x")?;
        writeln!(f, "                  that cross  through sidecars              through a tier")?;
        write_outlook(f, "as it is", &verdict.uncured)?;
        if !self.cures.is_empty() {
            write_outlook(f, "with the cure", &verdict.cured)?;
        }
        writeln!(f)?;
        if let Some(busiest) = &verdict.busiest {
            let meaning = if busiest.share < HOT_SHARE { "Nothing is hot." } else { "No number of shards spreads that." };
            let kind = if busiest.group { "group" } else { "key" };
            let share = percent(busiest.share);
            let name = visible(&busiest.name);
            let others = if busiest.rotates { " under a name that changes with the time" } else { "" };
            wrapped(f, "  ", &format!("The busiest {kind}, {name}, is in {share} of the work{others}. {meaning}"))?;
        }
        match verdict.cores_today {
            Some(cores) if cores < SHARD_LOAD => {
                writeln!(f, "  At this rate one server is enough ({} of a core): shard for memory, or for growth.", percent(cores))
            }
            Some(cores) => writeln!(f, "  At this rate one server needs about {} of a core.", percent(cores)),
            None => Ok(()),
        }
    }

    fn write_shapes(&self, f: &mut Formatter<'_>) -> Result {
        writeln!(f, "\nREQUESTS as they are, most expensive first")?;
        writeln!(f, "    CPU  requests  cross")?;
        for shape in &self.shapes {
            let figures = format!("{:>7}{:>10}{:>7}  ", percent(shape.cpu_share), percent(shape.request_share), percent(shape.crossing));
            wrapped(f, &figures, &format!("{}  {}", shape.commands, some_of(&shape.keys)))?;
            if !shape.undeclared_keys.is_empty() {
                wrapped(f, &format!("{}  undeclared: ", " ".repeat(figures.len())), &some_of(&shape.undeclared_keys))?;
            }
        }
        Ok(())
    }

    fn write_cure(&self, f: &mut Formatter<'_>) -> Result {
        writeln!(f, "\nCURE{}", if self.cures.is_empty() { "" } else { ", with the gains for an average placement of the keys" })?;
        if self.cures.is_empty() {
            let is_needed = self.verdict.uncured.crossing > 0.0;
            writeln!(f, "  {}", if is_needed { "None: no grouping saves much and keeps the keys spread." } else { "None is needed." })?;
        }
        for (advice, number) in self.cures.iter().zip(1..) {
            wrapped(f, &format!("  {number}. "), &title(advice))?;
            let Advice { cpu_before: before, cpu_after: after, .. } = advice;
            let change = |before, after| format!("{} -> {}", times(before), times(after));
            let sidecars = change(before.sidecars, after.sidecars);
            writeln!(f, "     gain:  {sidecars} through sidecars, {} through a tier", change(before.tier, after.tier))?;
            wrapped(f, "     price: ", &advice.price)?;
        }
        for advice in &self.rejected {
            let entries = [&advice.affinity[..], &advice.hash_tags].concat().join(", ");
            wrapped(f, "  Avoid ", &format!("{entries} ({})", advice.price))?;
        }
        if !self.config.is_empty() {
            writeln!(f, "\n  For proxy.yaml:")?;
        }
        for line in &self.config {
            writeln!(f, "    {line}")?;
        }
        Ok(())
    }

    fn write_next_steps(&self, f: &mut Formatter<'_>) -> Result {
        if !self.next_steps.is_empty() {
            writeln!(f, "\nNEXT STEP{}", if self.verdict.choice == Choice::OneServer { ", if you shard all the same" } else { "" })?;
        }
        for step in &self.next_steps {
            wrapped(f, "  ", step.text)?;
            for command in &step.commands {
                write_command(f, command)?;
            }
        }
        Ok(())
    }

    fn write_differences(&self, f: &mut Formatter<'_>) -> Result {
        writeln!(f, "\nREFUSED OR DIFFERENT behind weft")?;
        if self.differences.is_empty() {
            writeln!(f, "  Nothing that MONITOR shows.")?;
        }
        for difference in &self.differences {
            let text = format!("{} ({}): {}", difference.commands.join(", "), counted(difference.calls, "call"), difference.reason);
            wrapped(f, if difference.refused { "  refused: " } else { "  differs: " }, &text)?;
        }
        Ok(())
    }
}

fn write_outlook(f: &mut Formatter<'_>, title: &str, outlook: &Outlook) -> Result {
    let cell = |all, busiest| format!("{:<6}(busiest shard {})", times(all), times(busiest));
    let sidecars = cell(outlook.cpu.sidecars, outlook.busiest_shard.sidecars);
    writeln!(f, "  {title:<16}{:<12}{sidecars:<30}{}", percent(outlook.crossing), cell(outlook.cpu.tier, outlook.busiest_shard.tier))
}

/// Writes a shell command, and continues it before an option where a line is full.
fn write_command(f: &mut Formatter<'_>, command: &str) -> Result {
    let mut parts = command.split(" --");
    let mut line = format!("    {}", parts.next().unwrap_or_default());
    for option in parts {
        if line.len() + option.len() + " -- \\".len() > COLUMNS {
            writeln!(f, "{line} \\")?;
            line = " ".repeat(5);
        }
        line.push_str(" --");
        line.push_str(option);
    }
    writeln!(f, "{line}")
}

fn title(advice: &Advice) -> String {
    if advice.split {
        "Split commands of several keys, since these keys look like a cache".to_owned()
    } else if advice.unordered {
        "Give up the order of pipelined requests for different keys, by pipeline_order: none".to_owned()
    } else if advice.hash_tags.is_empty() {
        format!("Keep keys together by the rule {}", advice.affinity.join(" and "))
    } else {
        format!("Give keys a hash tag, by writing these braces into their names: {}", advice.hash_tags.join(", "))
    }
}

/// Writes `text` after `lead`, and goes on below it where a line is full.
pub fn wrapped(f: &mut Formatter<'_>, lead: &str, text: &str) -> Result {
    let mut line = lead.to_owned();
    for word in text.split(' ') {
        if line.len() + word.len() > COLUMNS && line.len() > lead.len() {
            writeln!(f, "{}", line.trim_end())?;
            line = " ".repeat(lead.len());
        }
        line.push_str(word);
        line.push(' ');
    }
    writeln!(f, "{}", line.trim_end())
}

fn some_of(patterns: &[String]) -> String {
    let patterns = Vec::from_iter(patterns.iter().map(|pattern| visible(pattern)));
    match patterns[..] {
        [first, second, _, _, _, ..] => format!("{first} {second} and {} more", patterns.len() - 2),
        _ => patterns.join(" "),
    }
}

/// The name of a key, which may be empty.
fn visible(name: &str) -> &str {
    if name.is_empty() { "\"\"" } else { name }
}

/// A `share` from 0 to 1, in whole percent.
pub fn percent(share: f64) -> String {
    if share > 0.0 && share < 0.01 { "<1%".to_owned() } else { format!("{:.0}%", share * 100.0) }
}

/// A `factor` such as `2.5x`.
pub fn times(factor: f64) -> String {
    let decimals = usize::from(factor < 10.0) + usize::from(factor < 0.1);
    format!("{factor:.decimals$}x")
}

/// A number of `bytes` in a unit that leaves few digits.
pub fn size(bytes: u64) -> String {
    let exponent = (bytes.max(1).ilog(1024) as usize).clamp(1, 4);
    format!("{:.1} {}", bytes as f64 / 1024_f64.powi(exponent as i32), ["KiB", "MiB", "GiB", "TiB"][exponent - 1])
}

/// So many of `thing`, such as `1,000 keys`.
pub fn counted(count: u64, thing: &str) -> String {
    let mut digits = count.to_string();
    for at in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
        digits.insert(at, ',');
    }
    format!("{digits} {thing}{}", if count == 1 { "" } else { "s" })
}

/// A key with less does not limit even twenty shards.
const HOT_SHARE: f64 = 0.05;

const COLUMNS: usize = 100;
