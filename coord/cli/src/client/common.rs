//! Connection and output flags shared by all client commands.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_coord_client::{Client, Endpoint, Options, Tls};
use quorate_transport_quic::pki::read_pem;

use super::password;
use crate::{
    Failure, Result,
    escape::escape,
    failure::Context as _,
    values::{self, List},
};

/// Flags shared by all client commands.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Common {
    /// Client endpoints (URLs or HOST:PORT), tried in order
    #[arg(
        long,
        global = true,
        env = "QUORATE_ENDPOINTS",
        hide_env_values = true,
        value_name = "A,B,C",
        value_parser = values::endpoints,
        default_value = "127.0.0.1:2379",
        help_heading = CONNECTION
    )]
    endpoints: Vec<List<Endpoint>>,

    /// Use TLS, and trust these CAs (PEM) instead of the system's
    #[arg(long, global = true, env = "QUORATE_CACERT", hide_env_values = true, value_name = "FILE",
          value_parser = values::path(), help_heading = CONNECTION)]
    pub(crate) cacert: Option<PathBuf>,

    /// Use TLS with this client certificate (PEM)
    #[arg(long, global = true, env = "QUORATE_CERT", hide_env_values = true, value_name = "FILE",
          value_parser = values::path(), requires = "key_file", help_heading = CONNECTION)]
    pub(crate) cert: Option<PathBuf>,

    /// Private key for --cert (PEM)
    #[arg(
        id = "key_file",
        long = "key",
        global = true,
        env = "QUORATE_KEY",
        hide_env_values = true,
        value_name = "FILE",
        value_parser = values::path(),
        requires = "cert",
        help_heading = CONNECTION
    )]
    pub(crate) key: Option<PathBuf>,

    /// Authenticate as this user; prompts for the password if it is omitted
    #[arg(id = "login", long = "user", global = true, env = "QUORATE_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]", help_heading = CONNECTION)]
    pub(crate) user: Option<String>,

    /// Request timeout, in seconds
    #[arg(long, global = true, value_name = "SECONDS", default_value = "10", value_parser = seconds, help_heading = CONNECTION)]
    pub(crate) timeout: Duration,

    /// Print JSON, one object per line
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

const CONNECTION: &str = "Connection";

impl Common {
    /// Returns the endpoints in the order given.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> + Clone {
        self.endpoints.iter().flatten()
    }

    /// Returns a client that connects on first use.
    pub(crate) fn client(&self) -> Result<Client> {
        Ok(self.options()?.connect_lazy(self.endpoints())?)
    }

    /// Returns the client options, for commands that need several clients.
    pub(crate) fn options(&self) -> Result<Options> {
        let mut options = Options::new().in_order().timeout(self.timeout).on_trouble(report_retry);
        if let Some(tls) = self.tls()? {
            options = options.tls(tls);
        } else {
            crate::variables::check_plaintext_client()?;
        }
        if let Some(user) = &self.user {
            let (name, password) = match user.split_once(':') {
                Some((name, password)) => (name, password.to_owned()),
                None => match user.trim_end_matches(['\r', '\n']) {
                    "" => {
                        return Err(Failure::new("--user or QUORATE_USER is empty: give a name, or omit it"));
                    }
                    name => (name, password::read(&format!("Password for {name}"))?),
                },
            };
            // The exact password comes first, because a stored one may include a byte order mark.
            options =
                options.user(name, &password).fallback_password(password::without_file_marks(&password));
        }
        Ok(options)
    }

    /// Returns whether connections use TLS.
    pub(crate) fn uses_tls(&self) -> bool {
        self.cacert.is_some() || self.cert.is_some() || self.endpoints().any(Endpoint::is_tls)
    }

    /// Returns the TLS settings. With `None`, the endpoints' schemes decide.
    fn tls(&self) -> Result<Option<Tls>> {
        let pem = |flag: &str, file: &Path, kind: &str| {
            let pem = read_pem(file).context(format_args!("{flag}: can't read {}", file.display()))?;
            if !pem.contains(&format!("{}-----", kind.to_ascii_uppercase())) {
                return Err(Failure::new(format!("{flag}: {} holds no {kind} in PEM form", file.display())));
            }
            Ok(pem)
        };
        let mut tls = None;
        if let Some(file) = &self.cacert {
            tls = Some(Tls::new().ca(pem("--cacert", file, "certificate")?));
        }
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            let files = format!("--cert {} with --key {}", cert.display(), key.display());
            let (cert, key) = (pem("--cert", cert, "certificate")?, pem("--key", key, "private key")?);
            let identified = tls.unwrap_or_default().identity(cert, key);
            identified.check_identity().context(files)?;
            tls = Some(identified);
        }
        Ok(tls)
    }
}

fn report_retry(why: &str) {
    eprintln!("no answer yet: {}; retrying until --timeout expires", escape(why));
}

/// Parses seconds, as in `5` or `0.5`, or a time with a unit, as in `5s` or `500ms`.
pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    let time = values::seconds(text)?;
    if !(0.001..=86_400.0).contains(&time.as_secs_f64()) {
        return Err("must be from 0.001 to 86400 seconds".to_owned());
    }
    Ok(time)
}
