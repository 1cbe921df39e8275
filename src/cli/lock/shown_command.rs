//! The command line that other users see. Nobody can list all ways to pass a secret, so this lists what may be shown: the program, its
//! subcommands, the names of options, and files.

use std::path::Path;

const HIDDEN: &str = "***";
const SHELLS: [&str; 7] = ["sh", "ash", "bash", "dash", "fish", "ksh", "zsh"];
/// A word that contains one of these is probably followed by a secret.
const HINTS: [&str; 14] = [
    "pass", "pw", "secret", "token", "key", "auth", "cred", "login", "unlock", "user", "pin", "echo", "print", "yes",
];
/// The number of words after the program that can be subcommands.
const SUBCOMMANDS_MAX: usize = 2;

pub fn without_values(words: &[&str]) -> String {
    let (mut shown, mut previous, mut may_be_subcommand) = (Vec::<String>::new(), "", true);
    let is_shell = words
        .first()
        .and_then(|it| it.rsplit('/').next())
        .is_some_and(|it| SHELLS.contains(&it));
    for (index, word) in words.iter().copied().enumerate() {
        let is_announced = !previous.contains('=') && HINTS.iter().any(|hint| previous.to_lowercase().contains(hint));
        let is_path = word.chars().all(|it| it.is_alphanumeric() || "/._-+".contains(it));
        let is_file = is_path && word.contains(['/', '.']) && Path::new(word).exists();
        may_be_subcommand &= !is_announced
            && if index == 0 {
                is_path
            } else {
                is_file || is_subcommand(word)
            };
        let text = if is_shell && index == 2 && previous.starts_with('-') && previous.ends_with('c') {
            without_values(&word.split_whitespace().collect::<Vec<_>>())
        } else if is_announced {
            HIDDEN.to_owned()
        } else if is_file || (may_be_subcommand && index <= SUBCOMMANDS_MAX) {
            word.to_owned()
        } else {
            option_name(word, previous).unwrap_or_else(|| HIDDEN.to_owned())
        };
        if text != HIDDEN || shown.last().is_none_or(|last| last != HIDDEN) {
            shown.push(text);
        }
        previous = word;
    }
    shown.join(" ")
}

fn is_lower_case(word: &str) -> bool {
    word.chars().all(|it| it.is_ascii_lowercase() || "-_".contains(it))
}

fn is_subcommand(word: &str) -> bool {
    let is_small_number = word.len() <= 4 && word.parse::<u16>().is_ok();
    is_small_number || (word.len() <= 12 && is_lower_case(word) && !word.starts_with('-'))
}

fn option_name(word: &str, previous: &str) -> Option<String> {
    if word.starts_with("--") {
        let (name, value) = word.split_once('=').map_or((word, ""), |(name, _)| (name, "=***"));
        return is_lower_case(name).then(|| format!("{name}{value}"));
    }
    match word.strip_prefix('-')?.split_at_checked(1)? {
        (_, "") => Some(word.to_owned()),
        // This can also be the value of the previous option.
        (letter, _) => (previous.len() != 2 || !previous.starts_with('-')).then(|| format!("-{letter}{HIDDEN}")),
    }
}

#[cfg(test)]
mod tests {
    /// Goal: a secret that looks like an ordinary word is hidden in each usual place, and the command can still be recognised.
    #[test]
    fn only_names_are_shown() {
        for (line, expected) in [
            ("make migrate", "make migrate"),
            ("sleep 30", "sleep 30"),
            (
                "cargo build --release -v --manifest-path Cargo.toml",
                "cargo build --release -v --manifest-path Cargo.toml",
            ),
            (
                "./migrate postgres://app:tiger@host/app --password=tiger",
                "./migrate *** --password=***",
            ),
            ("mysql -uroot -ptiger app", "mysql -u*** -p*** ***"),
            ("redis-cli -a tiger get x", "redis-cli -a ***"),
            ("tool --password --tiger -p -tiger", "tool --password *** -p ***"),
            ("curl -u ann:tiger -H Authorization: Bearer tiger", "curl -u *** -H ***"),
            ("env DB=tiger /bin/sh", "env *** /bin/sh"),
            ("DB='big tiger' job", "***"),
            ("java -Ddb=tiger", "java -D***"),
            ("sqlplus scott/tiger", "sqlplus ***"),
            ("vault login tiger", "vault login ***"),
            ("htpasswd ann tiger", "htpasswd ***"),
            ("echo tiger | docker login", "echo ***"),
            ("./job Tiger7", "./job ***"),
        ] {
            assert_eq!(super::without_values(&line.split(' ').collect::<Vec<_>>()), expected);
            assert_eq!(
                super::without_values(&["bash", "-c", line]),
                format!("bash -c {expected}")
            );
        }
        assert_eq!(super::without_values(&["mysql -p tiger"]), "***");
    }
}
