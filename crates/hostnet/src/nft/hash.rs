//! The hash that rules compute: Jenkins' lookup3, scaled (net/netfilter/nft_hash.c).

pub(super) const MODULUS: u32 = u32::MAX;
pub(super) const SEED: u32 = 1;

/// The value that [`Expr::Hash`](super::Expr::Hash) gives for these bytes, of which there is at
/// least one.
pub fn hash(bytes: &[u8]) -> u32 {
    let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let mut state = [0xdead_beef_u32.wrapping_add(len).wrapping_add(SEED); 3];
    for (number, block) in bytes.chunks(12).enumerate() {
        if number > 0 {
            mix(&mut state);
        }
        for (word, part) in state.iter_mut().zip(block.chunks(4)) {
            let mut padded = [0; 4];
            padded[..part.len()].copy_from_slice(part);
            *word = word.wrapping_add(u32::from_le_bytes(padded));
        }
    }
    let scaled = (u64::from(finish(state)) * u64::from(MODULUS)) >> 32;
    u32::try_from(scaled).unwrap_or(MODULUS)
}

fn mix(state: &mut [u32; 3]) {
    for (turn, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
        let [own, next, last] = [0, 1, 2].map(|step| (turn + step) % 3);
        state[own] = state[own].wrapping_sub(state[last]) ^ state[last].rotate_left(bits);
        state[last] = state[last].wrapping_add(state[next]);
    }
}

fn finish(mut state: [u32; 3]) -> u32 {
    for (turn, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
        let (own, last) = ((turn + 2) % 3, (turn + 1) % 3);
        state[own] = (state[own] ^ state[last]).wrapping_sub(state[last].rotate_left(bits));
    }
    state[2]
}
