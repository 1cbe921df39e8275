//! Reads `table.txt`, which lists all that the checker does.

use std::sync::LazyLock;

use fastrand::Rng;

use crate::traveller::Interface;

pub static TABLE: LazyLock<Table> = LazyLock::new(|| Table::parse(include_str!("table.txt")));

#[derive(Default)]
pub struct Table {
    pub options: Vec<RequestOption>,
    pub steps: Vec<Action>,
    pub actions: Vec<Action>,
    pub faults: Vec<Action>,
    pub situations: Vec<Action>,
    pub closures: Vec<Action>,
    pub excluded: Vec<&'static str>,
}

/// An option of a request, or something that happens to its program.
pub struct RequestOption {
    pub name: &'static str,
    chances: &'static str,
    pub interfaces: Vec<&'static str>,
    not_with: Vec<&'static str>,
    pub agent: &'static str,
    pub command: &'static str,
    pub api: &'static str,
}

/// A step of a journey, an action of the operator, a fault, a situation of a trial, or a way to close a key.
pub struct Action {
    pub name: &'static str,
    /// For a situation, this is its chance in percent.
    pub weight: usize,
    pub commands: Vec<&'static str>,
    pub api: &'static str,
}

impl Table {
    fn parse(text: &'static str) -> Self {
        let mut table = Self::default();
        let mut section = "";
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            match (section, cells.as_slice()) {
                (_, [title]) if title.starts_with('[') => section = title,
                ("[options]", [name, chances, interfaces, not_with, agent, command, api]) => {
                    table.options.push(RequestOption {
                        name,
                        chances,
                        interfaces: interfaces.split_whitespace().collect(),
                        not_with: not_with.split_whitespace().collect(),
                        agent,
                        command,
                        api,
                    });
                }
                ("[steps]", [name, command, api]) => table.steps.push(Action::new(name, "0", command, api)),
                ("[actions]", [name, weight, commands, api]) => {
                    table.actions.push(Action::new(name, weight, commands, api));
                }
                ("[faults]", [name, weight, command, api]) => {
                    table.faults.push(Action::new(name, weight, command, api))
                }
                ("[situations]", [name, chance, command]) => {
                    table.situations.push(Action::new(name, chance, command, ""));
                }
                ("[closures]", [name, commands]) => table.closures.push(Action::new(name, "0", commands, "")),
                ("[excluded]", [names, reason]) if !reason.is_empty() => table.excluded.extend(names.split(", ")),
                _ => panic!("table.txt: this line does not have the columns of {section}: {line}"),
            }
        }
        for name in table.options.iter().flat_map(|option| &option.not_with) {
            table.option(name);
        }
        table
    }

    pub fn option(&self, name: &str) -> &RequestOption {
        let found = self.options.iter().find(|option| option.name == name);
        found.unwrap_or_else(|| panic!("table.txt has no option {name}"))
    }

    pub fn action(&self, name: &str) -> &Action {
        let found = self.actions.iter().find(|action| action.name == name);
        found.unwrap_or_else(|| panic!("table.txt has no action {name}"))
    }

    /// Returns the arguments of the command for a step.
    pub fn step(&self, name: &str, values: &Values) -> Vec<String> {
        let step = self.steps.iter().find(|step| step.name == name);
        let command = step.and_then(|step| step.commands.first());
        values.fill(command.unwrap_or_else(|| panic!("table.txt has no step {name}")))
    }
}

impl RequestOption {
    /// Returns the chance in percent for an interface and the key with this name.
    pub fn chance(&self, interface: Interface, key: &str) -> u32 {
        if !interface.offers(self) {
            return 0;
        }
        let mut chances = self.chances.split_whitespace();
        let usual = chances.next().expect("a chance");
        let mut specials = chances.filter_map(|chance| chance.split_once('='));
        let special = specials.find(|(name, _)| *name == key || *name == format!("{interface:?}"));
        special.map_or(usual, |(_, chance)| chance).parse().expect("a number")
    }

    pub fn fits_with(&self, other: &Self) -> bool {
        !self.not_with.contains(&other.name) && !other.not_with.contains(&self.name)
    }
}

impl Action {
    fn new(name: &'static str, weight: &str, commands: &'static str, api: &'static str) -> Self {
        Self {
            name,
            weight: weight.parse().expect("a weight"),
            commands: commands.split(" ; ").filter(|command| !command.is_empty()).collect(),
            api,
        }
    }

    /// Chooses one of the actions by their weights.
    pub fn choose(actions: impl Iterator<Item = &'static Self>, random: &mut Rng) -> &'static Self {
        let lots = actions.flat_map(|action| std::iter::repeat_n(action, action.weight));
        random.choice(Vec::from_iter(lots)).expect("an action")
    }
}

/// The values for the words in braces.
#[derive(Clone, Default)]
pub struct Values(Vec<(String, String)>);

impl Values {
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.0.push((format!("{{{name}}}"), value.to_string()));
        self
    }

    /// Splits a cell into words, and puts the values into them.
    pub fn fill(&self, cell: &str) -> Vec<String> {
        let mut words: Vec<String> = cell.split_whitespace().map(str::to_owned).collect();
        for word in &mut words {
            for (placeholder, value) in &self.0 {
                *word = word.replace(placeholder, value);
            }
        }
        words
    }
}
