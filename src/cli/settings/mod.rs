//! Resolves the settings of every subcommand. The order of precedence is: command-line options, environment variables,
//! the configuration file, an invitation or else the user's or host's `client.toml`, and the built-in defaults.

pub mod default_store;
mod environment;
mod file;
pub mod image_addresses;
mod image_store;
mod relative_paths;
mod value;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory as _, FromArgMatches as _};
use ticketlock::internals::config::values::StoreUrl;
use ticketlock_input::invitation::comparable_url;
use ticketlock_input::{MONTHS, has_months, read_text, shown_path, without_secrets};

use super::args::connection::client_files;
use super::args::mix_ups::with_tip;
use super::args::{self, Args, ServeArgs, help, leading_options, parse_overdue_after};
use super::invitation::{self, INVITATION_VARIABLE};
pub use file::text_of;
pub use image_store::{IMAGE_STORE, has_image_store, is_database};
pub use relative_paths::PathResolver;
pub use value::FILE_VARIABLE;
use value::{change_all, has_type, hide_secrets, is_setting, remove_invalid, without_variable};

/// The settings of a subcommand, and where they come from.
#[derive(Default)]
pub struct Settings {
    /// Error messages for invalid values. The parsed arguments contain defaults in place of those values.
    pub problems: Vec<String>,
    /// Messages about what is allowed, but probably a mistake.
    pub warnings: Vec<String>,
    /// A conflict between the configured store and the container image's store. It only stops `serve`; other
    /// subcommands use the configured store.
    pub store_conflict: Option<String>,
    /// True if the configuration file names the same store as the container image's variable.
    file_names_image_store: bool,
    /// The options of the subcommand, with their values.
    values: Vec<OptionValue>,
    /// Maps an option's name to where it was set: a command-line option, a variable, or a file and line.
    sources: BTreeMap<String, String>,
    /// The `client.toml` and the configuration file that were applied.
    files: Vec<PathBuf>,
}

#[derive(PartialEq)]
struct OptionValue {
    option: Arg,
    /// `None` if the option is not set and has no default. Several values are separated by commas.
    value: Option<String>,
}

/// The source of the values that no option, variable or configuration file sets.
#[derive(Clone, Copy)]
enum Defaults<'a> {
    BuiltIn,
    /// The user's or host's `client.toml`.
    ClientFile(&'a Path),
    /// The addresses of an invitation.
    Endpoints(&'a [String]),
}

impl Settings {
    /// Parses `arguments` together with the configuration files and the environment. Invalid values are collected in
    /// `problems` where a default can stand in for them. Other problems are returned as an error.
    pub fn read(arguments: Vec<OsString>) -> Result<(Args, Self), clap::Error> {
        let arguments = leading_options::move_after_subcommand(arguments)?;
        let (args, mut settings) = Self::read_with(arguments.clone(), Defaults::BuiltIn)?;
        if settings.endpoints().is_none() {
            return Ok((args, settings));
        }

        let problem = match invitation::check_variable() {
            Ok(None) => None,
            Ok(Some(invitation)) => {
                let read = Self::read_with(arguments.clone(), Defaults::Endpoints(&invitation.endpoints))?;
                let (_, invited) = &read;
                if invited.only_uses(invitation.endpoints.iter().map(String::as_str)) {
                    return Ok(read);
                }
                let urls = invitation.endpoints.join(",");
                Some(format!(
                    "the invitation is for {urls}, but a different endpoint is configured; remove either the \
                    invitation or the endpoint"
                ))
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(problem) = problem {
            settings.problems.push(format!("{INVITATION_VARIABLE}: {problem}"));
            return Ok((args, settings));
        }

        for file in client_files() {
            // Use a `client.toml` only for the servers that it names, because its token and certificates are not meant
            // for others.
            if file.exists() && settings.uses_servers_of(&file) {
                return Self::read_with(arguments, Defaults::ClientFile(&file));
            }
        }
        Ok((args, settings))
    }

    /// Returns the settings that `serve` would have with this configuration file.
    pub fn of_server(config: Option<&Path>) -> anyhow::Result<(Box<ServeArgs>, Self)> {
        let mut words = vec![OsString::from("ticketlock"), "serve".into()];
        if let Some(config) = config {
            words.extend(["--config".into(), config.into()]);
        }
        let (parsed, settings) = Self::read(words)?;
        match parsed.command {
            args::Command::Serve(server) if settings.problems.is_empty() => Ok((server, settings)),
            _ => anyhow::bail!(
                "cannot load the server configuration: {}",
                list_problems(&settings.problems)
            ),
        }
    }

    /// Returns the URLs of a subcommand that connects to a server.
    fn endpoints(&self) -> Option<&str> {
        let entry = self.values.iter().find(|entry| is_endpoint(&entry.option))?;
        entry.value.as_deref()
    }

    /// Returns true if all endpoints are among these URLs.
    fn only_uses<'a>(&self, urls: impl Iterator<Item = &'a str>) -> bool {
        let known: Vec<&str> = urls.map(comparable_url).collect();
        let endpoints = self.endpoints().unwrap_or_default();
        endpoints.split(',').all(|url| known.contains(&comparable_url(url)))
    }

    /// Returns true if the subcommand connects to a server, and its endpoints are either not set, or all named in the
    /// file.
    fn uses_servers_of(&self, file: &Path) -> bool {
        if !self.values.iter().any(|entry| entry.option.get_id() == "endpoint") {
            return false;
        }
        let text = read_text(file).unwrap_or_default();
        self.is_default("endpoint") || self.only_uses(text.split(['"', '\'', ',', ' ']))
    }

    /// Parses the arguments twice. The first pass only finds the subcommand and the configuration file. The values of
    /// the files and the environment then become the defaults of that subcommand for the second pass.
    fn read_with(arguments: Vec<OsString>, defaults: Defaults<'_>) -> Result<(Args, Self), clap::Error> {
        let mut command = change_all(help::arrange(Args::command()), value::prepare);
        let all_options = command.get_subcommands().flat_map(Command::get_arguments);
        let known: Vec<Arg> = all_options.filter(|option| is_setting(option)).cloned().collect();
        let mut settings = Self {
            warnings: environment::find_misspelt(&known),
            ..Self::default()
        };

        let mut ambiguities = BTreeMap::new();

        // Let clap find `--config`, because only it knows which words belong to the child command of `ticketlock lock`.
        // Errors are left to the second pass.
        let lenient = change_all(command.clone(), without_variable).ignore_errors(true);
        let first_pass = lenient.try_get_matches_from(&arguments).unwrap_or_default();
        if let Some((name, given)) = first_pass.subcommand() {
            let file = match given.get_one::<PathBuf>("config").or(first_pass.get_one("config")) {
                Some(path) => Some(path.clone()),
                None => std::env::var_os(FILE_VARIABLE).map(|path| value::trim_path(path.into())),
            };
            command = command.mut_arg("config", without_variable);
            command = command.mut_subcommand(name, |mut subcommand| {
                let Self {
                    problems,
                    sources,
                    files,
                    ..
                } = &mut settings;
                match defaults {
                    Defaults::BuiltIn => {}
                    Defaults::ClientFile(path) => {
                        *sources = file::apply(&mut subcommand, &known, path, problems, &mut ambiguities);
                        files.push(path.to_owned());
                        environment::prefer_token(&mut subcommand);
                    }
                    Defaults::Endpoints(urls) => {
                        sources.insert("endpoint".to_owned(), INVITATION_VARIABLE.to_owned());
                        subcommand = subcommand.mut_args(|option| {
                            if is_endpoint(&option) {
                                option.default_value(urls.join(","))
                            } else {
                                option
                            }
                        });
                    }
                }
                match file {
                    Some(path) if path.as_os_str().is_empty() => {
                        problems.push(format!("{FILE_VARIABLE}: {}", environment::EMPTY))
                    }
                    Some(path) if name == "serve" && file::is_empty(&path) => problems.push(format!(
                        "{}: the configuration file is empty, so the server would use the default for every setting, \
                         including the store; restore the file, or add a comment to it if you want the defaults",
                        shown_path(&path)
                    )),
                    Some(path) => {
                        sources.extend(file::apply(&mut subcommand, &known, &path, problems, &mut ambiguities));
                        files.push(path);
                    }
                    None => {}
                }
                subcommand = settings.check_image_store(subcommand, given);
                let variables = environment::apply(&mut subcommand, given, &mut settings.problems);
                settings.sources.extend(variables);
                subcommand
            });
        }

        let matches = match settings.parse(&mut command, arguments) {
            Ok(matches) => matches,
            Err(error) => {
                let error = with_general_usage(error, &mut command, &first_pass);
                return Err(with_tip(hide_secrets(error), first_pass.subcommand_name()));
            }
        };
        if let Some((name, matches)) = matches.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            for option in subcommand.get_arguments() {
                settings.add_value(option, matches);
            }
        }

        settings.report_ambiguities(&ambiguities);

        // Keep only the settings, in the order of their declaration.
        let position = |option: &Arg| known.iter().position(|setting| setting.get_id() == option.get_id());
        settings.values.retain(|entry| position(&entry.option).is_some());
        settings.values.sort_by_key(|entry| position(&entry.option));
        Ok((Args::from_arg_matches(&matches)?, settings))
    }

    /// Reports the ambiguous paths, given by their sources, that no option or variable has overridden.
    fn report_ambiguities(&mut self, ambiguities: &BTreeMap<String, String>) {
        let used = self.values.iter().filter(|entry| entry.value.is_some());
        for source in used.filter_map(|entry| self.sources.get(entry.option.get_long()?)) {
            if let Some(ambiguity) = ambiguities.get(source) {
                self.problems.push(format!("{source}: {ambiguity}"));
            }
        }
    }

    /// Handles a configured store that the container image's `TICKETLOCK_STORE` would override.
    ///
    /// Order: call this after applying the configuration file, and before applying the environment variables.
    fn check_image_store(&mut self, command: Command, given: &ArgMatches) -> Command {
        let Some(source) = self.sources.get("store") else {
            return command;
        };
        let Some(store) = image_store::find_configured(&command, given) else {
            return command;
        };
        match store {
            _ if image_store::is_image_store(&store) => {
                self.file_names_image_store = true;
                return command;
            }
            StoreUrl::Memory => return command,
            StoreUrl::File(_) if image_store::has_used_volume() => {
                self.warnings.push(image_store::describe_unused(source));
                return command;
            }
            StoreUrl::File(_) => self.store_conflict = Some(image_store::describe_directory_conflict(source)),
            StoreUrl::Postgres(_) | StoreUrl::Etcd(_) => {
                self.store_conflict = Some(image_store::describe_database_conflict(source));
            }
        }
        command.mut_arg("store", without_variable)
    }

    /// Parses the arguments. The parser stops at the first invalid value, so this notes the problem, removes that
    /// option, and tries again.
    fn parse(&mut self, command: &mut Command, mut arguments: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
        let mut first_error = None;
        loop {
            match command.try_get_matches_from_mut(&arguments) {
                Ok(matches) => return Ok(matches),
                Err(error) => match remove_invalid(&mut arguments, &error) {
                    Some(problem) => {
                        // For a repeatable option, `remove_invalid` may have removed a valid occurrence instead, so the
                        // same problem can come up again.
                        if !self.problems.contains(&problem) {
                            self.problems.push(problem);
                        }
                        first_error.get_or_insert(error);
                    }
                    // Prefer the first error: this one may only say that a required option, removed above for its
                    // invalid value, is missing.
                    None => return Err(first_error.unwrap_or(error)),
                },
            }
        }
    }

    /// Records the value of an option and its source, and warns about values that are probably mistakes.
    fn add_value(&mut self, option: &Arg, matches: &ArgMatches) {
        let id = option.get_id().as_str();
        let Some(name) = option.get_long() else {
            return;
        };
        let Ok(Some(values)) = matches.try_get_raw(id) else {
            self.values.push(OptionValue {
                option: option.clone(),
                value: None,
            });
            return;
        };

        let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
        let value = values.join(",");
        if matches.value_source(id) == Some(ValueSource::CommandLine) {
            self.sources.insert(name.to_owned(), format!("--{name}"));
        }

        let source = self.source(name).to_owned();
        if (has_type(option, "DURATION") || has_type(option, "POLICY")) && has_months(&value) {
            self.warnings.push(format!("{source}: {value:?}: {MONTHS}"));
        }
        if name == "store" && value.contains("prefix=") && value.trim_end() != value {
            self.warnings.push(format!(
                "{source}: trailing whitespace is treated as part of the URL's last parameter"
            ));
        }
        if name == "monitored-jobs"
            && let Some(key) = values.iter().find(|key| parse_overdue_after(key).is_ok())
        {
            self.warnings.push(format!(
                "{source}: the whole entry {key:?} is treated as the key; for a per-job threshold, move this entry to \
                overdue-after"
            ));
        }

        self.values.push(OptionValue {
            option: option.clone(),
            value: Some(value),
        });
    }

    /// True if no option, variable or file has set this option.
    pub fn is_default(&self, name: &str) -> bool {
        !self.sources.contains_key(name)
    }

    /// Returns the configuration file if it names the store, and no option or variable of the user overrides that.
    pub fn store_file(&self) -> Option<&Path> {
        let file = self.files.last()?;
        let names_store = self.file_names_image_store || is_in_file(self.source("store"));
        names_store.then_some(file)
    }

    /// If the default endpoint is used although configuration files were read, returns a note for each file saying that
    /// it sets no endpoint.
    pub fn explain_default_endpoint(&self) -> Vec<String> {
        if !self.is_default("endpoint") {
            return Vec::new();
        }
        self.files.iter().map(|file| describe_missing_endpoint(file)).collect()
    }

    /// Returns the option, the variable, or the file and line that has set an option.
    pub fn source<'a>(&'a self, name: &'a str) -> &'a str {
        self.sources.get(name).map_or(name, String::as_str)
    }

    /// Returns the settings in the format of the configuration file, with their sources.
    pub fn to_toml(&self) -> String {
        let mut text = String::new();
        for OptionValue { option, value } in &self.values {
            let name = option.get_long().unwrap_or_default();
            let Some(value) = value.as_deref().map(without_secrets) else {
                let _ = writeln!(text, "# {name} is not set");
                continue;
            };

            let is_literal = value.parse::<u64>().is_ok() || value.parse::<bool>().is_ok();
            let value = if is_literal {
                value
            } else {
                toml::Value::String(value).to_string()
            };
            let source = match self.sources.get(name) {
                Some(source) if is_in_file(source) => "  # configuration file".to_owned(),
                Some(source) => format!("  # {source}"),
                None => String::new(),
            };
            let _ = writeln!(text, "{name} = {value}{source}");
        }
        text
    }

    /// Returns the names of the settings that have another value than in `earlier`.
    pub fn differences(&self, earlier: &Self) -> Vec<String> {
        let changed = self.values.iter().filter(|entry| !earlier.values.contains(entry));
        let names = changed.filter_map(|entry| entry.option.get_long());
        names.map(str::to_owned).collect()
    }
}

/// Replaces the usage line of a validation error with the one from `--help`. clap builds that line from every option
/// that is set, so options from the environment would look required.
fn with_general_usage(mut error: clap::Error, command: &mut Command, given: &ArgMatches) -> clap::Error {
    if let Some((name, given)) = given.subcommand()
        && let Some(subcommand) = command.find_subcommand_mut(name)
    {
        return with_general_usage(error, subcommand, given);
    }
    // clap raises all other errors before it reads the environment, or without a usage line.
    if matches!(
        error.kind(),
        ErrorKind::MissingRequiredArgument | ErrorKind::ArgumentConflict
    ) {
        error.insert(ContextKind::Usage, ContextValue::StyledStr(command.render_usage()));
    }
    error
}

fn describe_missing_endpoint(file: &Path) -> String {
    let name = shown_path(file);
    let mut later_files = client_files().skip_while(|other| other != file).skip(1);
    match later_files.find(|other| other.exists()) {
        Some(hidden) => format!(
            "{name} sets no endpoint but takes precedence over {}; add endpoint = \"URL\" to {name}, or delete that \
            file",
            hidden.display()
        ),
        None => format!("{name} sets no endpoint; to use another server, add endpoint = \"URL\" to that file"),
    }
}

fn is_in_file(source: &str) -> bool {
    source.contains(", line ")
}

fn is_endpoint(option: &Arg) -> bool {
    matches!(option.get_long(), Some("endpoint" | "against"))
}

/// Returns the problems as one message.
pub fn list_problems(problems: &[String]) -> String {
    match problems {
        [problem] => problem.clone(),
        _ => format!("found {} problems:\n  {}", problems.len(), problems.join("\n  ")),
    }
}
