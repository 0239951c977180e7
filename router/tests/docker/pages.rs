//! Reads the manual's code blocks.

/// The language and the text of each code block.
pub(crate) fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap())
}

/// The commands of a `console` block, each with the machine in its prompt. Other lines are output.
pub(crate) fn commands(block: &str) -> impl Iterator<Item = (&str, &str)> {
    block.lines().filter_map(|line| {
        let (prompt, command) = line.split_once(' ')?;
        Some((prompt.strip_suffix(['#', '$'])?, command))
    })
}

/// The token in the output of `weft init`.
pub(crate) fn printed_token(output: &str) -> Option<&str> {
    output.split_once("run:  echo ")?.1.split(' ').next()
}
