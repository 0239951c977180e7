//! Noise handshakes (revision 34, with `snow`): authentication and session keys.
//!
//! There are two uses, with the same static keys and the same password:
//!
//! - [`Sessions`] negotiates keys for datagrams between any two peers. Its messages take the same
//!   paths as frames, including relays. Pattern `IKpsk1`: one round trip, with the responder's
//!   public key known from its entry.
//! - [`Channel`] encrypts a control connection, where the other side's key may still be unknown.
//!   Pattern `XXpsk2`, with the accepting side as initiator: it reveals nothing before the dialling
//!   side has proven that it knows the password.
//!
//! The password is a pre-shared key ([`Psk`]) in both. The caller derives it with a slow hash.
//! `docs/internals/encryption.md` explains the choice of patterns and what they protect.

mod channel;
mod cookie;
mod datagram;
mod keys;
mod probed_addresses;
mod random;
mod secret;
mod sessions;
mod slots;
mod voucher;

pub use channel::{Channel, ChannelError, RecordOpener, RecordSealer, Secured, Side};
pub use cookie::{HandshakeFilter, Screened};
pub use datagram::MAX_DATAGRAM;
pub use keys::{CipherChoice, DirectionKey, SessionKeys};
pub use probed_addresses::ProbedAddresses;
pub(crate) use random::Entropy;
pub use secret::{Fingerprint, ParseFingerprintError, Psk, Secrets};
pub use sessions::{
    Route, SessionConfig, SessionCounters, SessionInput, SessionOutput, SessionTiming, SessionView,
    Sessions,
};
pub use voucher::{SealingKey, Validity, Voucher, VoucherError};
