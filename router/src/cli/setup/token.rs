//! The token of `weft join`: the secrets, and the shared settings that are not at their defaults.
//!
//! After [`PREFIX`] comes base64url (RFC 4648 §5) of a checksum and lines: the password, then
//! `key=value`. A token that expires has its [proof](mesh::noise::Voucher) in place of the password.

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use control::Network;
use mesh::Invitation;
use mesh::noise::{Psk, SealingKey, Validity, Voucher};
use ring::digest::{SHA256, digest};
use zeroize::Zeroizing;

use crate::password::Passwords;
use crate::settings::{Draft, Options, Settings};

const PREFIX: &str = "weft1_";
/// Bytes of SHA-256 that tell a damaged token from a wrong password.
const CHECKSUM: usize = 4;
/// The keys of secrets.
const INVITATION: &str = "invitation";
const EXPIRES: &str = "expires";
const SEALED: &str = "sealed";
const REMEDY: &str = "run weft token on a host of the network, and copy all of its output";

/// A setting that a token carries.
pub(in crate::cli) struct Shared {
    pub key: &'static str,
    /// Whether all hosts need the same value. Otherwise a host's own value stays.
    pub must_match: bool,
    /// Empty for an automatic value.
    pub value: fn(&Settings) -> String,
}

const fn shared(key: &'static str, must_match: bool, value: fn(&Settings) -> String) -> Shared {
    Shared {
        key,
        must_match,
        value,
    }
}

fn optional(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

pub(in crate::cli) const RANGE: Shared = shared("range", true, |all| all.ranges.to_string());
pub(in crate::cli) const SHARED: [Shared; 8] = [
    RANGE,
    shared("vni", true, |all| all.vni.get().to_string()),
    shared("vxlan_port", true, |all| all.vxlan_port.to_string()),
    shared("control_port", false, |all| all.control_port.to_string()),
    shared("sleeve_port", false, |all| {
        optional((all.sleeve_port != all.control_port).then_some(all.sleeve_port))
    }),
    shared("ipam_default_subnet", false, |all| {
        optional(all.default_subnet)
    }),
    shared("encryption", false, |all| optional(all.encryption)),
    shared("mtu", false, |all| optional(all.mtu)),
];

/// What admits a host.
#[derive(Clone)]
pub(in crate::cli) struct Secrets {
    pub password: Zeroizing<String>,
    /// `None` until the network has a member list.
    pub invitation: Option<Invitation>,
}

/// The secrets in a token that expires. Only a member has the key.
pub(in crate::cli) struct Sealed {
    pub validity: Validity,
    pub proof: Psk,
    secrets: Vec<u8>,
}

/// The secret part of a token.
pub(in crate::cli) enum Access {
    Lasting(Secrets),
    Expiring(Sealed),
}

impl Secrets {
    fn lines(&self) -> Zeroizing<String> {
        let mut lines = self.password.clone();
        if let Some(invitation) = &self.invitation {
            *lines += &format!("\n{INVITATION}={}", BASE64.encode(invitation.to_bytes()));
        }
        lines
    }

    /// Reads the password and the invitation from a token's lines.
    fn parse(lines: &str) -> anyhow::Result<Self> {
        let passwords = Passwords::parse(first_line(lines), "the token")?;
        let invitation = value(lines, INVITATION)?.map(|bytes| Invitation::from_bytes(&bytes));
        let invitation = invitation.map(|read| read.with_context(|| invalid(INVITATION)));
        Ok(Self {
            password: passwords.current().to_owned().into(),
            invitation: invitation.transpose()?,
        })
    }

    /// Seals them for a token that expires. That derives the password's key, which takes a moment.
    pub(in crate::cli) fn seal(&self, validity: Validity) -> anyhow::Result<Sealed> {
        let keys = Passwords::parse(&self.password, "the token")?.stretch()?;
        let key = keys.first().context("there is no password")?;
        let invitation = Zeroizing::new(self.invitation.as_ref().map(Invitation::to_bytes));
        let invitation = invitation.as_deref().unwrap_or_default();
        let Voucher { proof, key } = Voucher::derive(key, invitation, validity);
        Ok(Sealed {
            validity,
            proof,
            secrets: key.seal(self.lines().as_bytes()),
        })
    }
}

impl Sealed {
    fn lines(&self) -> Zeroizing<String> {
        Zeroizing::new(format!(
            "{}\n{EXPIRES}={}\n{SEALED}={}",
            BASE64.encode(self.proof.bytes()),
            BASE64.encode(self.validity.to_bytes()),
            BASE64.encode(&self.secrets)
        ))
    }

    fn parse(lines: &str, validity: &[u8]) -> Option<Self> {
        let proof = BASE64.decode(first_line(lines)).ok()?;
        Some(Self {
            validity: Validity::from_bytes(validity)?,
            proof: Psk::new(proof.try_into().ok()?),
            secrets: value(lines, SEALED).ok()??.to_vec(),
        })
    }

    /// Opens them with a member's answer.
    pub(in crate::cli) fn open(&self, key: &SealingKey) -> anyhow::Result<Secrets> {
        let lines = key.open(&self.secrets).with_context(|| invalid(SEALED))?;
        Secrets::parse(str::from_utf8(&lines)?)
    }
}

fn first_line(lines: &str) -> &str {
    lines.split('\n').next().unwrap_or_default()
}

/// The keys and values after the first line.
fn pairs(lines: &str) -> impl Iterator<Item = (&str, &str)> {
    let rest = lines.split('\n').skip(1);
    rest.map(|line| line.split_once('=').unwrap_or((line, "")))
}

/// Decodes the value of a key, if there is one.
fn value(lines: &str, key: &str) -> anyhow::Result<Option<Zeroizing<Vec<u8>>>> {
    let found = pairs(lines).find(|(own, _)| *own == key);
    let decoded = found.map(|(_, value)| BASE64.decode(value).map(Zeroizing::new));
    decoded.transpose().ok().with_context(|| invalid(key))
}

fn invalid(key: &str) -> String {
    format!("invalid token: its field {key} is malformed: {REMEDY}")
}

/// What a host needs to join a network.
pub(in crate::cli) struct Token {
    pub access: Access,
    /// Only the network's name and [`SHARED`] count.
    pub settings: Settings,
}

impl Token {
    pub(in crate::cli) fn encode(&self) -> anyhow::Result<String> {
        let network: &Network = &self.settings.network;
        let defaults = Draft::empty(Options::of_network(network)).settings("host")?;
        let mut lines = match &self.access {
            Access::Lasting(secrets) => secrets.lines(),
            Access::Expiring(sealed) => sealed.lines(),
        };
        if !network.is_default() {
            *lines += &format!("\nnetwork={network}");
        }
        for Shared { key, value, .. } in SHARED {
            if value(&self.settings) != value(&defaults) {
                *lines += &format!("\n{key}={}", value(&self.settings));
            }
        }
        Ok(wrap(&lines))
    }

    /// Ignores what copying adds: blanks, quotes, line continuations and comments. No error has the
    /// text.
    pub(in crate::cli) fn parse(written: &str) -> anyhow::Result<Self> {
        let plain = Zeroizing::new(pasted::retyped(written));
        let mut text = Zeroizing::new(String::with_capacity(plain.len()));
        for (line, content) in (1..).zip(plain.lines()) {
            for (column, letter) in (1..).zip(content.chars().take_while(|one| *one != '#')) {
                if is_encoded(letter) {
                    text.push(letter);
                } else if !letter.is_whitespace() && !"\"'`\\\0".contains(letter) {
                    let (at, code) = (pasted::Position { line, column }, u32::from(letter));
                    bail!("invalid token: {at} has {letter:?} (U+{code:04X}): {REMEDY}");
                }
            }
        }
        ensure!(!text.is_empty(), "the token is empty: {REMEDY}");
        let Some(encoded) = text.strip_prefix(PREFIX) else {
            bail!("invalid token: it does not begin with {PREFIX}: {REMEDY}");
        };
        let bytes = Zeroizing::new(BASE64.decode(encoded).unwrap_or_default());
        let lines = bytes
            .get(CHECKSUM..)
            .and_then(|rest| str::from_utf8(rest).ok());
        let Some(lines) = lines.filter(|lines| wrap(lines) == *text) else {
            // A word processor may have made one dash of two.
            if let Some((at, odd)) =
                pasted::odd(written).find(|(_, odd)| "\u{2013}\u{2014}".contains(odd.0))
            {
                let at = pasted::Position::of(written, at);
                bail!("invalid token: {at} has {odd}, or {REMEDY}");
            }
            let length = text.chars().count();
            bail!("invalid token of {length} characters: it is truncated or mistyped: {REMEDY}");
        };
        let access = match value(lines, EXPIRES)? {
            Some(validity) => {
                Access::Expiring(Sealed::parse(lines, &validity).with_context(|| invalid(EXPIRES))?)
            }
            None => Access::Lasting(Secrets::parse(lines)?),
        };
        let mut draft = Draft::empty(Options::default());
        let is_setting = |(key, _): &(&str, &str)| ![INVITATION, EXPIRES, SEALED].contains(key);
        for (key, value) in pairs(lines).filter(is_setting) {
            ensure!(
                key == "network" || SHARED.iter().any(|shared| shared.key == key),
                "the token has the setting {key:?} of a later release: update weft on this host"
            );
            draft.set(key, value);
        }
        Ok(Self {
            access,
            settings: draft.settings("host").context("invalid token")?,
        })
    }
}

fn is_encoded(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "-_".contains(letter)
}

fn wrap(lines: &str) -> String {
    let sum = digest(&SHA256, lines.as_bytes());
    let bytes = Zeroizing::new([&sum.as_ref()[..CHECKSUM], lines.as_bytes()].concat());
    format!("{PREFIX}{}", BASE64.encode(&*bytes))
}

/// A password of 192 random bits.
pub(in crate::cli) fn new_password() -> std::io::Result<Zeroizing<String>> {
    Ok(BASE64.encode(crate::shared::random::bytes::<24>()?).into())
}

/// Removes tokens from an error that quotes a misplaced argument.
pub(in crate::cli) fn hidden(text: &str) -> String {
    let mut parts = text.split(PREFIX);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        text + PREFIX + "…" + part.trim_start_matches(is_encoded)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const LINES: [&str; 9] = [
        "network=shop",
        "range=10.32.0.0/11,fd32::/48",
        "vni=7",
        "vxlan_port=8472",
        "control_port=7000",
        "sleeve_port=7001",
        "ipam_default_subnet=10.33.0.0/16",
        "encryption=false",
        "mtu=1300",
    ];

    fn error(text: &str) -> String {
        format!("{:#}", Token::parse(text).err().unwrap())
    }

    #[test]
    fn every_shared_setting_is_carried() {
        for count in 0..=LINES.len() {
            let text = wrap(&[&["secret"], &LINES[..count]].concat().join("\n"));
            assert_eq!(Token::parse(&text).unwrap().encode().unwrap(), text);
        }
    }

    #[test]
    fn other_settings_and_invalid_values_are_refused() {
        assert!(error(&wrap("secret\nstate_dir=/etc")).contains("\"state_dir\""));
        assert!(error(&wrap("secret\nvni=1\" # ")).contains("vni"));
        assert!(error(&wrap("\nvni=2")).contains("no password"));
    }

    #[test]
    fn expiring_token_has_the_secrets_only_sealed() {
        let invitation = Some(Invitation::new(wire::PeerId([1; 8]), [2; 32]));
        let password = Zeroizing::new("a-secret-password".to_owned());
        let secrets = Secrets {
            password,
            invitation,
        };
        let (issued, expires) = (10, 20);
        let sealed = secrets.seal(Validity { issued, expires }).unwrap();
        assert!(
            secrets
                .lines()
                .lines()
                .all(|one| !sealed.lines().contains(one))
        );
        let Access::Expiring(read) = Token::parse(&wrap(&sealed.lines())).unwrap().access else {
            panic!("the token does not expire");
        };
        assert!(read.open(&SealingKey(read.proof.clone())).is_err());
        let keys = Passwords::parse(&secrets.password, "").unwrap().stretch();
        let invitation = secrets.invitation.as_ref().unwrap().to_bytes();
        let voucher = Voucher::derive(&keys.unwrap()[0], &invitation, read.validity);
        assert_eq!(read.open(&voucher.key).unwrap().lines(), secrets.lines());
    }

    #[test]
    fn errors_hide_tokens() {
        let text = format!("unexpected '{0}' and {0}", wrap("secret"));
        assert_eq!(hidden(&text), "unexpected 'weft1_…' and weft1_…");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(56),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_secret_fields_are_read_or_refused(
            lines in "[A-D]{43}(\n(invitation|expires|sealed)=?([AQ]{22}|[AQ]{54}|.{0,9})){0,3}",
        ) {
            match Token::parse(&wrap(&lines)) {
                Ok(token) => prop_assert!(Token::parse(&token.encode().unwrap()).is_ok()),
                Err(error) => prop_assert!(!error.to_string().contains(&lines[..43])),
            }
        }

        #[test]
        fn copying_is_harmless_and_damage_is_found(
            password in "[!-~é]{1,60}",
            at: prop::sample::Index,
            added in "[\u{a0}\u{200b}\u{ad}\u{201c}\u{2019}`\t]{0,3}(\\\\| # a note)?",
        ) {
            let text = wrap(&password);
            let (start, end) = text.split_at(at.index(text.len()));
            let pasted = format!("\u{feff}# managed\n \"{start}{added}\r\n  {end}\"\r\n");
            let pasted = pasted.replace('-', "\u{2011}");
            let named = format!("line 1, column {} has '…'", start.len() + 1);
            prop_assert!(error(&[start, "…", end].concat()).contains(&named));
            prop_assert_eq!(Token::parse(&pasted).unwrap().encode().unwrap(), &*text);
            let other = if end.starts_with('A') { 'B' } else { 'A' };
            for damaged in [start, &format!("{start}{other}{}", &end[1..])] {
                prop_assert!(error(damaged).ends_with(REMEDY));
            }
        }
    }
}
