//! The state that an agent keeps across restarts, besides the ring and the allocations: the blocks
//! of all nodes, the range identity, and addresses that other nodes use.

use prost::Message as _;

use super::Agent;
use super::message::{
    Run, read_name, read_range_id, read_run, read_runs, write_range_id, write_run, write_runs,
};
use crate::encoding::{BlocksMessage, DecodeError, append};
use crate::node_block::NodeBlock;
use crate::range_id::RangeId;

#[derive(Clone, PartialEq, prost::Message)]
struct StateMessage {
    #[prost(message, repeated, tag = "1")]
    blocked: Vec<BlockedMessage>,
    // 2 to 4 are reserved.
    #[prost(uint32, tag = "5")]
    answered_gone: u32,
    #[prost(message, optional, tag = "6")]
    block: Option<Run>,
    #[prost(uint32, tag = "7")]
    block_number: u32,
    #[prost(uint32, tag = "8")]
    freed: u32,
    #[prost(message, optional, tag = "9")]
    range: Option<super::message::RangeMessage>,
    /// The state was lost, and this node has not yet claimed its part of the pool again.
    #[prost(bool, tag = "10")]
    contested: bool,
    #[prost(message, repeated, tag = "11")]
    named: Vec<NamedMessage>,
    #[prost(bool, tag = "12")]
    block_from_other_range: bool,
    /// All blocks but the first.
    #[prost(bytes = "vec", tag = "13")]
    further_blocks: Vec<u8>,
    /// The fixed addresses that this node has used.
    #[prost(message, repeated, tag = "14")]
    fixed: Vec<Run>,
    /// Those that it has handed out again, and that no admission has confirmed.
    #[prost(message, repeated, tag = "15")]
    resumed: Vec<Run>,
}

/// The blocks that another node announced.
#[derive(Clone, PartialEq, prost::Message)]
struct NamedMessage {
    #[prost(string, tag = "1")]
    node: String,
    /// See [`NodeBlock::encode_all`].
    #[prost(bytes = "vec", tag = "2")]
    blocks: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct BlockedMessage {
    #[prost(string, tag = "1")]
    holder: String,
    #[prost(message, repeated, tag = "2")]
    held: Vec<Run>,
}

impl Agent {
    /// Encodes the state for the disk. [`Agent::ring`] is stored separately.
    pub fn state(&self) -> Vec<u8> {
        let blocked = self.blocked.iter().map(|(holder, held)| BlockedMessage {
            holder: holder.as_str().to_owned(),
            held: write_runs(held),
        });
        let first = self.blocks.first();
        let mut bytes = StateMessage {
            named: Vec::new(),
            blocked: blocked.collect(),
            answered_gone: self.answered_gone,
            block: first.map(|block| write_run(block.range)),
            block_number: first.map_or(0, |block| block.number),
            further_blocks: NodeBlock::encode_all(self.blocks.get(1..).unwrap_or_default()),
            freed: self.freed,
            fixed: write_runs(&self.fixed.had),
            resumed: write_runs(&self.fixed.resumed),
            range: Some(write_range_id(self.range)),
            contested: self.contested || self.has_lost_state(),
            block_from_other_range: self.block_from_other_range,
        }
        .encode_to_vec();
        // One reused message spares four allocations for each node.
        let mut one = StateMessage {
            named: vec![NamedMessage::default()],
            ..StateMessage::default()
        };
        let mut of_node = BlocksMessage::default();
        for (node, blocks) in &self.named {
            let message = &mut one.named[0];
            node.as_str().clone_into(&mut message.node);
            of_node.set(blocks);
            message.blocks.clear();
            append(&of_node, &mut message.blocks);
            append(&one, &mut bytes);
        }
        bytes
    }

    pub(super) fn restore(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        let state =
            StateMessage::decode(bytes).map_err(|e| DecodeError::Malformed(e.to_string()))?;
        for BlockedMessage { holder, held } in &state.blocked {
            self.blocked.insert(read_name(holder)?, read_runs(held)?);
        }
        for NamedMessage { node, blocks } in &state.named {
            let blocks = NodeBlock::decode_all(blocks)?;
            let name = read_name(node)?;
            self.peers.entry(name.clone()).or_default().lost_at = Some(self.now);
            self.named.insert(name, blocks);
        }
        self.answered_gone = state.answered_gone;
        self.freed = state.freed;
        self.fixed.had = read_runs(&state.fixed)?;
        self.fixed.resumed = read_runs(&state.resumed)?;
        self.contested = state.contested;
        self.block_from_other_range = state.block_from_other_range;
        if let Some(run) = &state.block {
            self.blocks.push(NodeBlock {
                range: read_run(run)?,
                number: state.block_number,
            });
            let further = NodeBlock::decode_all(&state.further_blocks)?;
            self.blocks.extend(further);
        }
        self.range = match (&state.range, self.ring().is_undecided()) {
            (_, true) => RangeId::NONE,
            (Some(range), false) => read_range_id(range),
            (None, false) => RangeId::UNNAMED,
        };
        if self.range.reset > 0 {
            // It may have ended before all had told which addresses their pods have.
            self.start_settling();
        }
        Ok(())
    }
}

/// A stored state that has only the first block.
#[cfg(test)]
pub(super) fn without_further_blocks(state: &[u8]) -> Vec<u8> {
    let mut state = StateMessage::decode(state).unwrap();
    state.further_blocks.clear();
    state.encode_to_vec()
}
