//! The plaintext of an [`AGGREGATE`](crate::sleeve::Kind::AGGREGATE): several frames in one sealed
//! datagram.
//!
//! ```text
//! length, 2 bytes | frame | length, 2 bytes | frame | ... | zeros
//! ```
//!
//! Lengths are big-endian and count the bytes of the frame. A length of zero, or a rest shorter
//! than a length field, ends the list. The remaining bytes are padding.

/// Size of the length field before each frame.
pub const LENGTH_LEN: usize = 2;

/// Iterates over the frames in a plaintext. If a length exceeds the plaintext, the iterator returns
/// an error and ends.
pub fn frames(plaintext: &[u8]) -> Frames<'_> {
    Frames { rest: plaintext }
}

/// See [`frames`].
#[derive(Debug, Clone)]
pub struct Frames<'a> {
    rest: &'a [u8],
}

/// A frame's length exceeds the plaintext.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("aggregate has a frame of {length} bytes, but only {left} bytes left")]
pub struct TruncatedFrameError {
    /// The frame's length field.
    pub length: usize,
    /// Number of remaining bytes.
    pub left: usize,
}

impl<'a> Iterator for Frames<'a> {
    type Item = Result<&'a [u8], TruncatedFrameError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (&length, behind) = std::mem::take(&mut self.rest).split_first_chunk::<LENGTH_LEN>()?;
        let length = usize::from(u16::from_be_bytes(length));
        if length == 0 {
            return None;
        }
        let Some((frame, rest)) = behind.split_at_checked(length) else {
            let left = behind.len();
            return Some(Err(TruncatedFrameError { length, left }));
        };
        self.rest = rest;
        Some(Ok(frame))
    }
}

impl std::iter::FusedIterator for Frames<'_> {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_frame_that_exceeds_the_aggregate_ends_it() {
        let mut read = frames(&[0, 1, 7, 0, 3, 8, 9]);
        assert_eq!(read.next(), Some(Ok(&[7][..])));
        assert_eq!(
            read.next(),
            Some(Err(TruncatedFrameError { length: 3, left: 2 }))
        );
        assert_eq!(read.next(), None);
    }

    proptest! {
        #[test]
        fn frames_round_trip_without_padding(
            put in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..80), 0..20),
            padding in 0..40_usize,
        ) {
            let mut plaintext = Vec::new();
            for frame in &put {
                plaintext.extend(u16::try_from(frame.len()).unwrap().to_be_bytes());
                plaintext.extend(frame);
            }
            plaintext.resize(plaintext.len() + padding, 0);
            let read: Result<Vec<_>, _> = frames(&plaintext).collect();
            prop_assert_eq!(read.unwrap(), put);
        }

        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(bytes: Vec<u8>) {
            let mut seen = 0;
            for frame in frames(&bytes) {
                match frame {
                    Ok(frame) => {
                        prop_assert!(!frame.is_empty());
                        seen += LENGTH_LEN + frame.len();
                    }
                    Err(TruncatedFrameError { length, left }) => {
                        prop_assert!(length > left);
                        seen += LENGTH_LEN + left;
                    }
                }
            }
            prop_assert!(seen <= bytes.len());
        }
    }
}
