//! The `ticketlock init` subcommand, which creates the missing files and settings that a server needs to accept remote
//! clients.
//!
//! Order: each file is written after those that it depends on, so the next run completes an interrupted one. Only
//! the run that creates the CA creates the store, because a later one cannot tell a new store from a lost one.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail, ensure};
use rcgen::KeyPair;
use rustix::process::geteuid;
use ticketlock::internals::config::values::parse_store;
use ticketlock_input::pem;

use super::account::Account;
use super::certificates::{self, Certificate};
use super::files::{self, Ownership, PRIVATE, PUBLIC};
use super::layout::{ACCESS, AUTHORITY, AUTHORITY_KEY, CERTIFICATE, CLIENT_SETTINGS, DEFAULT_PORT, KEY, Layout};
use super::settings_file::SettingsFile;
use crate::cli::args::ListenAddress;
use crate::cli::args::setup::InitArgs;
use crate::cli::output::{print_line, print_message, shell_word};
use crate::cli::server::create_store::{create_if_new, creation_command};
use crate::cli::settings::{IMAGE_STORE, has_image_store, is_database};

const EMPTY_ACCESS: &str =
    "# Access tokens and access rules. `ticketlock invite` adds entries and preserves your comments.\n";
const MADE_BY_HAND: &str = "To use your own certificate, skip `init` and run `ticketlock invite`";

/// The content of the files that have to be written, by their names.
type NewFiles = BTreeMap<&'static str, String>;

pub async fn run(args: &InitArgs) -> anyhow::Result<ExitCode> {
    ensure!(
        args.config.is_none(),
        "--config: not supported by `init`; use --dir to choose where it writes the configuration"
    );
    let layout = Layout::new(args.dir.as_deref())?;
    let service_group = if args.dir.is_none() {
        Some(service_group()?)
    } else {
        None
    };
    ensure!(
        !args.renew || layout.file(CERTIFICATE).exists(),
        "--renew: {} does not exist; check --dir, or run `ticketlock init NAME` first",
        layout.file(CERTIFICATE).display()
    );
    let _lock = files::lock_folder(&layout.folder, if args.dir.is_some() { 0o700 } else { 0o755 })?;

    let mut server = SettingsFile::read(&layout.settings)?;
    if args.if_expiring && !needs_renewal(&layout, &server)? {
        print_line("no certificate issued by `init` is due for renewal; nothing was changed")?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut client = SettingsFile::read(&layout.file(CLIENT_SETTINGS))?;
    check_tls_settings(&layout, &server)?;
    let mut new_files = plan_certificates(&layout, args)?;
    // A standby has a copy of the CA, and a server whose CA is being replaced is already configured for TLS.
    let is_new_installation = new_files.contains_key(AUTHORITY) && server.get("tls-cert").is_none();
    if !args.renew {
        add_server_settings(&layout, args, &mut server);
        guard_standby(&layout, args, &mut server)?;
        let uses_access = server
            .get_path("access")?
            .is_none_or(|path| is_same_file(&path, &layout.file(ACCESS)));
        if uses_access && files::read(&layout.file(ACCESS))?.is_none() {
            new_files.insert(ACCESS, EMPTY_ACCESS.to_owned());
        }
    }
    add_client_settings(&layout, args, &server, &mut client);

    // The files get the directory's owner, so that a volume that root prepares stays usable by the volume's user.
    let mut owner = Ownership::of(&layout.folder)?.with_mode(PRIVATE);
    let mut for_server = owner;
    if let Some(group) = service_group {
        owner = Ownership {
            user: 0,
            group: 0,
            mode: PRIVATE,
        };
        for_server = Ownership {
            user: 0,
            group,
            mode: 0o640,
        };
        if !args.renew {
            files::set_ownership(&layout.folder, owner.with_mode(0o755))?;
        }
    }
    write_files(&layout, args, &new_files, owner, for_server)?;
    if !args.names.is_empty() {
        client.save(owner.with_mode(PUBLIC))?;
    }
    if !args.renew {
        server.save(for_server)?;
    }

    if is_new_installation {
        create_store(&layout, args).await;
    }
    if args.dir.is_none() && !args.renew {
        enable_service()?;
    }

    describe_authority(&layout, &new_files)?;
    print_line(&next_steps(&layout, args))?;
    Ok(ExitCode::SUCCESS)
}

/// A failure is only a warning, because the database may be set up later.
async fn create_store(layout: &Layout, args: &InitArgs) {
    match create_if_new(&layout.settings).await {
        Ok(Some(0)) if args.dir.is_none() => print_message(
            "warning: the store is owned by root, like its parent directory; give it to the service with `sudo chown -R \
             ticketlock: DIR`",
        ),
        Ok(_) => {}
        Err(error) => print_message(&format!(
            "warning: failed to create the store: {error:#}. Unless the store already exists, fix this and run `{}` \
             before you start the server",
            creation_command(&layout.settings)
        )),
    }
}

/// Returns the group of the packaged service, which may read its key and the access file, but not change them.
fn service_group() -> anyhow::Result<u32> {
    ensure!(
        geteuid().is_root(),
        "setting up the system service requires root; use sudo, or choose your own directory with --dir"
    );
    let group = Account::find("ticketlock").map(|account| account.group);
    group.context(
        "the ticketlock system user does not exist; install the server package, or choose a directory with --dir",
    )
}

/// Makes the packaged service start at boot. The package does not, because a host that only needs the CLI would then
/// take its locks from a private server. A failure is only a warning, since the host may have another service manager.
fn enable_service() -> anyhow::Result<()> {
    let problem = match Command::new("systemctl")
        .args(["enable", "ticketlock.service"])
        .output()
    {
        Ok(output) if output.status.success() => {
            return Ok(print_line("enabled ticketlock.service, so it starts at boot")?);
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "),
        Err(error) => format!("systemctl: {error}"),
    };
    print_message(&format!(
        "warning: failed to enable the service ({problem}), so it will not start at boot; run: sudo systemctl enable \
         ticketlock"
    ));
    Ok(())
}

/// Returns true if the server uses a certificate from `init` that is due for renewal. The package runs this check
/// daily, even on a server that has switched to a certificate from elsewhere.
fn needs_renewal(layout: &Layout, server: &SettingsFile) -> anyhow::Result<bool> {
    let path = layout.file(CERTIFICATE);
    let is_used = server
        .get_path("tls-cert")?
        .is_none_or(|setting| is_same_file(&setting, &path));
    let chain = read_certificates(&path)?;
    Ok(is_used && certificates::is_from_init(&chain) && certificates::is_expiring(&chain))
}

/// Fails if the server would not use the certificate in the folder.
fn check_tls_settings(layout: &Layout, server: &SettingsFile) -> anyhow::Result<()> {
    for (setting, name) in [("tls-cert", CERTIFICATE), ("tls-key", KEY)] {
        let file = layout.file(name);
        ensure!(
            server.get_path(setting)?.is_none_or(|path| is_same_file(&path, &file)),
            "{}: {setting} points to a file other than {}; remove that setting so that `init` can set it. \
             {MADE_BY_HAND}",
            server.path.display(),
            file.display()
        );
    }
    Ok(())
}

fn is_same_file(setting: &str, file: &Path) -> bool {
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    resolve(Path::new(setting)) == resolve(file)
}

/// Creates the missing keys and certificates in memory, and checks that they fit the existing ones.
fn plan_certificates(layout: &Layout, args: &InitArgs) -> anyhow::Result<NewFiles> {
    let mut new_files = NewFiles::new();
    let chain = read_certificates(&layout.file(CERTIFICATE))?;
    let mut authorities = read_certificates(&layout.file(AUTHORITY))?;
    ensure!(
        chain.is_empty() || certificates::is_from_init(&chain),
        "{} was not issued by `init`, so it was left unchanged. {MADE_BY_HAND}",
        layout.file(CERTIFICATE).display()
    );
    let must_keep = !chain.is_empty() && !args.renew;
    let new_name = args
        .names
        .iter()
        .find(|name| !certificates::is_valid_for(&chain, &name.host));
    if must_keep && new_name.is_none() {
        check_existing(layout)?;
        return Ok(new_files);
    }

    let mut hosts = certificates::hosts(&chain);
    for name in &args.names {
        if !hosts.contains(&name.host) {
            hosts.push(name.host.clone());
        }
    }

    let is_new = chain.is_empty() && authorities.is_empty();
    for path in [layout.file(AUTHORITY_KEY), layout.file(AUTHORITY)] {
        ensure!(
            is_new || path.exists(),
            "{} is missing; copy it from the host where the CA was created",
            path.display()
        );
    }
    let authority_key = read_or_create_key(layout, AUTHORITY_KEY, &mut new_files)?;
    if is_new {
        authorities.push(certificates::new_authority(&authority_key, &hosts)?);
        new_files.insert(AUTHORITY, certificates::to_pem(&authorities));
    }

    // A renewal reuses the key, because the key and the certificate cannot be replaced together atomically.
    let key = read_or_create_key(layout, KEY, &mut new_files)?;
    let chain = [certificates::new_for_server(
        &key,
        &hosts,
        &authorities,
        &authority_key,
    )?];
    ensure!(
        certificates::is_trusted(&chain, &authorities),
        "the CA in {} cannot issue a certificate for one or more of the requested names ({}) because it is restricted \
         to the hostnames passed to the first `init` and their subdomains, such as standby.NAME. For other names, \
         create a new CA: see docs/operate/certificates.md",
        layout.file(AUTHORITY).display(),
        hosts.join(", ")
    );
    // Order: suggest `--renew` only after the check above has shown that it would succeed.
    if must_keep && let Some(name) = new_name {
        bail!(
            "the existing certificate {} does not cover {}; use --renew to add that name",
            layout.file(CERTIFICATE).display(),
            name.host
        );
    }
    new_files.insert(CERTIFICATE, certificates::to_pem(&chain));
    Ok(new_files)
}

/// Checks that clients would accept the existing certificate.
fn check_existing(layout: &Layout) -> anyhow::Result<()> {
    let path = layout.file(CERTIFICATE);
    let (chain, _) = pem::identity(&path, &layout.file(KEY), &certificates::crypto_provider())?;
    let authorities = pem::certificates(&layout.file(AUTHORITY))?;
    ensure!(
        certificates::is_trusted(&chain, &authorities),
        "{} has expired or was not signed by the CA in {AUTHORITY}; reissue it with `ticketlock init --renew`",
        path.display()
    );
    Ok(())
}

fn read_certificates(path: &Path) -> anyhow::Result<Vec<Certificate>> {
    if !path.exists() && !path.is_symlink() {
        return Ok(Vec::new());
    }
    Ok(pem::certificates(path)?)
}

fn read_or_create_key(layout: &Layout, name: &'static str, new_files: &mut NewFiles) -> anyhow::Result<KeyPair> {
    let path = layout.file(name);
    if let Some(text) = files::read(&path)? {
        // Discard the parser's error, which can quote the private key.
        let key = KeyPair::from_pem(&text).ok();
        return key.with_context(|| {
            format!(
                "{} is not a private key that `init` can use; restore the original file, or move the unusable file \
                elsewhere",
                path.display()
            )
        });
    }
    let key = KeyPair::generate()?;
    new_files.insert(name, key.serialize_pem());
    Ok(key)
}

fn listen_addresses(server: &SettingsFile) -> Vec<ListenAddress> {
    let list = server.get("listen").unwrap_or_default();
    list.split(',').filter_map(|address| address.parse().ok()).collect()
}

/// Returns the port for the names that have none.
fn default_port(args: &InitArgs, server: &SettingsFile) -> u16 {
    let of_first_name = args.names.first().and_then(|name| name.port);
    let configured = listen_addresses(server).first().map(|address| address.port);
    of_first_name.or(configured).unwrap_or(DEFAULT_PORT)
}

fn add_server_settings(layout: &Layout, args: &InitArgs, server: &mut SettingsFile) {
    let Some(own_name) = args.names.first() else { return };
    let port = default_port(args, server);
    for (setting, value) in [("listen", format!(":{port}")), ("advertise", own_name.url(port))] {
        if server.get(setting).is_some_and(|existing| existing != value) {
            warn_about_kept(server, setting, &value);
        }
        server.set_if_missing(setting, &value);
    }

    for (setting, name) in [("tls-cert", CERTIFICATE), ("tls-key", KEY), ("access", ACCESS)] {
        server.set_if_missing(setting, &layout.file(name).to_string_lossy());
    }
    // Set the store only in a new configuration. A server with an existing one may have locks in the default store.
    if args.dir.is_some() && !layout.settings.exists() {
        // The container image's `TICKETLOCK_STORE` would override any other directory.
        if has_image_store() {
            server.set("store", IMAGE_STORE);
        } else {
            server.set("store", &format!("file:{}", layout.file("store").display()));
        }
    }
}

fn add_client_settings(layout: &Layout, args: &InitArgs, server: &SettingsFile, client: &mut SettingsFile) {
    if args.names.is_empty() {
        return;
    }
    let port = default_port(args, server);
    let urls: Vec<String> = args.names.iter().map(|name| name.url(port)).collect();
    let mut endpoints = client.endpoints();
    let is_for_this_server = client.names_any(&urls) || client.names_any(server.get("advertise").as_slice());
    if !endpoints.is_empty() && !is_for_this_server {
        warn_about_kept(client, "endpoint", &urls.join(","));
        return;
    }

    if endpoints.is_empty() || args.renew {
        for url in urls {
            if !endpoints.contains(&url) {
                endpoints.push(url);
            }
        }
        client.set("endpoint", &endpoints.join(","));
    }
    client.set_if_missing("ca", &layout.file(AUTHORITY).to_string_lossy());
}

fn warn_about_kept(file: &SettingsFile, setting: &str, expected: &str) {
    let path = file.path.display();
    print_message(&format!(
        "warning: keeping the existing {setting} setting in {path}; to match the names you passed, set it to \
         {expected:?}"
    ));
}

/// Keeps a standby from becoming a second active server. This host counts as a standby if the existing certificate's
/// first name differs from the first name passed to `init`.
fn guard_standby(layout: &Layout, args: &InitArgs, server: &mut SettingsFile) -> anyhow::Result<()> {
    let hosts = certificates::hosts(&read_certificates(&layout.file(CERTIFICATE))?);
    let (Some(first), Some(own_name)) = (hosts.first(), args.names.first()) else {
        return Ok(());
    };
    if *first == own_name.host {
        return Ok(());
    }

    // Skip a server that `init` has configured before. It may be running on a file store, and must still be able to
    // restart.
    if server.get("tls-cert").is_none() {
        let comment = format!("This server is a standby for {first}, so `store` must point to their shared database.");
        server.enable_if_missing("require-database", &comment);
    }
    // Only warn, because an environment variable may set the store.
    let store = parse_store(&server.get("store").unwrap_or_default());
    if !store.as_ref().is_ok_and(is_database) {
        let setting = if has_image_store() {
            "TICKETLOCK_STORE".to_owned()
        } else {
            format!("store in {}", server.path.display())
        };
        print_message(&format!(
            "warning: this server does not share a store with {first}, so both could grant the same lock. To run this \
            server as a standby, set {setting} to the shared database before starting it"
        ));
    }
    Ok(())
}

/// Writes the new files, and restores the owner and mode of the existing ones. A renewal changes no owner or mode,
/// because the running server may depend on them.
fn write_files(
    layout: &Layout,
    args: &InitArgs,
    new_files: &NewFiles,
    owner: Ownership,
    for_server: Ownership,
) -> anyhow::Result<()> {
    for (name, ownership) in [
        (AUTHORITY_KEY, owner),
        (AUTHORITY, owner.with_mode(PUBLIC)),
        (KEY, for_server),
        (CERTIFICATE, owner.with_mode(PUBLIC)),
        (ACCESS, for_server),
    ] {
        let path = layout.file(name);
        match new_files.get(name) {
            Some(text) => files::update(&path, text, ownership)?,
            None if !path.exists() => {}
            None if args.renew => files::report("kept", &path),
            None => files::keep(&path, ownership)?,
        }
    }
    Ok(())
}

/// If the certificate contains an IP address, tells the user what that means for the CA's name constraints.
fn describe_authority(layout: &Layout, new_files: &NewFiles) -> anyhow::Result<()> {
    let hosts = certificates::hosts(&read_certificates(&layout.file(CERTIFICATE))?);
    if !hosts.iter().any(|host| certificates::is_address(host)) {
        return Ok(());
    }

    if new_files.contains_key(AUTHORITY) {
        print_message(&format!(
            "this CA can issue certificates for any IP address, because the gRPC C library rejects CAs that have IP \
             address constraints. For hostnames, the CA is restricted to the names you passed and their subdomains. \
             Keep {AUTHORITY_KEY} secret, especially if a browser trusts {AUTHORITY}"
        ));
    } else if certificates::lists_addresses(&read_certificates(&layout.file(AUTHORITY))?) {
        print_message(&format!(
            "the gRPC C library, used by Python, Ruby and C++ stubs, rejects this CA's IP address constraints. To \
             remove the constraints, move {AUTHORITY} and {CERTIFICATE} elsewhere and run `ticketlock init {}` without \
             --renew. Other clients need no changes: see docs/operate/certificates.md#remove-ip-address-constraints",
            hosts.join(" ")
        ));
    }
    Ok(())
}

fn next_steps(layout: &Layout, args: &InitArgs) -> String {
    if args.renew {
        return "\nA running server reloads the certificate within 5 s. Run this command on each standby as well."
            .to_owned();
    }

    let mut start = "sudo systemctl restart ticketlock".to_owned();
    let mut invite = "sudo ticketlock invite".to_owned();
    let folder = shell_word(&layout.folder.to_string_lossy());
    if args.dir.is_some() {
        start = format!(
            "ticketlock serve --config {}",
            shell_word(&layout.settings.to_string_lossy())
        );
        invite = format!("ticketlock invite --dir {folder}");
    }
    format!(
        "\nStart the server:\n  {start}\n\n\
         Then invite a client with `{invite} jobs --prefix jobs/`.\n\
         A standby needs a shared database, a copy of {folder}, and a hostname that you passed to the first `init` (or \
         a subdomain of it); see docs/operate/add-standby.md."
    )
}
