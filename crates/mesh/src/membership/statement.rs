//! What an admin signs besides the [member list](super::member_list).

use prost::Message as _;
use wire::PeerId;

use super::signature::{self, Signer};
use super::{hello, proto};
use crate::noise::Fingerprint;

/// What a statement is about. A signature holds for one topic only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// The identity of the next admin.
    Successor,
    /// The network's policies, which this crate does not read.
    Policies,
}

impl Topic {
    const fn context(self) -> &'static [u8] {
        match self {
            Self::Successor => b"weft successor 1",
            Self::Policies => b"weft policies 1",
        }
    }
}

/// Who has signed a statement, and its number. That grows with each one of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edition {
    /// The signer.
    pub signer: PeerId,
    /// The number.
    pub serial: u64,
}

/// A statement whose signature is valid. Whether its signer counts is for the reader to decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    edition: Edition,
    content: Vec<u8>,
    bytes: Vec<u8>,
}

impl Statement {
    pub(crate) fn sign(signer: &mut Signer, topic: Topic, serial: u64, content: Vec<u8>) -> Self {
        let key = signer.public_key();
        let body = proto::Statement {
            signer_key: key.to_vec(),
            serial,
            content,
        };
        let mut bytes = body.encode_to_vec();
        signer.sign(topic.context(), &mut bytes);
        Self::new(&key, body, bytes)
    }

    /// Decodes a statement. None if it is malformed, or not signed by the node that it names.
    pub fn verify(topic: Topic, bytes: &[u8]) -> Option<Self> {
        let body = proto::Statement::decode(bytes).ok()?;
        let key = hello::array("signer_key", &body.signer_key).ok()?;
        signature::verify(&key, topic.context(), bytes)?;
        Some(Self::new(&key, body, bytes.to_vec()))
    }

    fn new(key: &[u8; 32], body: proto::Statement, bytes: Vec<u8>) -> Self {
        let (signer, serial) = (Fingerprint::of(key).id(), body.serial);
        Self {
            edition: Edition { signer, serial },
            content: body.content,
            bytes,
        }
    }

    /// Its signer and number.
    pub const fn edition(&self) -> Edition {
        self.edition
    }

    /// What it says.
    pub fn content(&self) -> &[u8] {
        &self.content
    }

    /// The encoding with its signature.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}
