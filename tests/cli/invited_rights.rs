//! Goal: an invitation has the rights that its options state, or `invite` warns and names the way to take them back. It never
//! adds rights to earlier invitations.

use ticketlock::internals::access::hash;

use crate::running::assert_has;
use crate::setup::Site;

const REPORTS: &str = "keys that start with \"reports/\": acquire, inspect";

/// Returns a site on which the only invitation of the operator ann has expired.
fn with_expired_operator() -> Site {
    let site = Site::new("localhost");
    site.invite("ann --operator --prefix a/ --prefix b/ --expires 2999-01-01");
    site.write(
        "access.toml",
        &site.read("access.toml").replace("2999-01-01", "2020-01-01"),
    );
    site
}

#[test]
fn options_replace_the_rules_of_expired_invitations() {
    let site = with_expired_operator();
    site.invite("bob --prefix reports/");
    let marked = site.read("access.toml");
    let of_first_release = marked.replace(" # written by `ticketlock invite`", "");
    for text in [marked, of_first_release] {
        for variant in [format!("\u{feff}{}", text.replace('\n', "\r\n")), text] {
            site.write("access.toml", &variant);
            let printed = site.run("invite ann --prefix reports/", 0);
            assert_eq!(site.invite("ann").rights, [REPORTS]);
            assert_eq!(site.invite("bob").rights, [REPORTS]);
            assert_has(&printed, &["replace its previous rule for keys that start with \"b/\""]);
            assert!(!printed.contains("warning"), "{printed}");
        }
    }
}

#[test]
fn without_options_or_after_an_error_the_rules_stay() {
    let site = with_expired_operator();
    site.run("invite ann --prefix reports/ --expires 2020-01-01", 64);
    let renewed = site.invite("ann --expires 2999-01-01");
    assert_has(&renewed.rights.concat(), &["a/", "b/", "freeze"]);
}

#[test]
fn rules_that_a_person_has_written_or_changed_stay_with_a_warning() {
    let site = with_expired_operator();
    let changed = site.read("access.toml").replacen(", \"forget\"", "", 1);
    let own = "[[rule]]\nidentity = \"ann\"\nprefix = \"own/\"\nallow = [\"acquire\", \"inspect\"]\n";
    let for_all = "[[rule]]\nidentity = '*'\nallow = ['check']\n";
    site.write("access.toml", &format!("{changed}\n{own}{for_all}"));

    assert_has(
        &site.run("invite ann --prefix reports/", 0),
        &[
            "keeps its permissions for keys that start with \"a/\"",
            "keeps its permissions for keys that start with \"own/\"",
            "every identity has permissions for all keys: check",
        ],
    );
    assert!(!site.invite("ann").rights.concat().contains("b/"));
}

#[test]
fn a_valid_invitation_keeps_its_wider_rights() {
    let site = Site::new("localhost");
    site.invite("web --prefix reports/");
    assert!(!site.run("invite web --prefix reports/", 0).contains("warning"));

    let narrower = site.run("invite web --prefix reports/daily/", 0);
    assert_has(
        &narrower,
        &[
            "warning: in addition to the permissions you specified",
            "--dir=",
            "--remove web",
        ],
    );
    assert_eq!(site.invite("web").rights, [REPORTS]);
}

#[test]
fn earlier_invitations_gain_no_rights() {
    let site = Site::new("localhost");
    site.invite("ci --prefix deploy/");
    let earlier = site.read("access.toml");
    for options in [
        "--operator",
        "--prefix deploy/ --operator",
        "--prefix deploy/ --prefix db/",
        "--prefix d",
    ] {
        let refusal = site.run(&format!("invite ci {options}"), 64);
        assert_has(&refusal, &["would also gain permissions", "[[rule]]", "--remove ci"]);
        assert_eq!(site.read("access.toml"), earlier);
    }

    site.run("invite --remove ci", 0);
    assert_has(&site.invite("ci --operator").rights.concat(), &["freeze"]);
}

#[test]
fn rights_that_outlast_their_invitation_are_reported() {
    let site = Site::new("localhost");
    let lasting = hash(&site.invite("ci --prefix deploy/").token);
    let (id, _) = lasting.split_at(8);

    let shorter = site.run("invite ci --expires 2999-01-01", 0);
    assert_has(
        &shorter,
        &["keeps these permissions after the --expires date", id, "--remove ci"],
    );
    let removal = site.run(&format!("invite --remove {id}"), 0);
    assert_has(&removal, &["keep all permissions", "deploy/", "--remove ci"]);
    assert!(
        !site
            .run("invite ci --prefix deploy/ --expires 2999-01-01", 0)
            .contains("warning")
    );
}

#[test]
fn identities_with_overlapping_prefixes_are_named() {
    let site = Site::new("localhost");
    site.invite("payments --prefix payments/");
    site.invite("payroll --prefix payroll/ --prefix hr/");
    for separate in ["ann --operator", "search --prefix search/ --prefix search/a/"] {
        let printed = site.run(&format!("invite {separate}"), 0);
        assert!(!printed.contains("overlaps"), "{printed}");
    }

    let wider = site.run("invite ads --prefix pay", 0);
    assert_has(
        &wider,
        &["shares keys with \"payments\" (\"payments/\"), \"payroll\" (\"payroll/\")\n"],
    );
    let narrower = site.run("invite hiring --prefix hr/offers/", 0);
    assert_has(&narrower, &["shares keys with \"payroll\" (\"hr/\")\n"]);
}
