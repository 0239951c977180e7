//! Calico's selector language.

use std::collections::BTreeSet;

use super::expression::{Expression, Remedy, Scope};
use crate::cluster::NAMESPACE_NAME;
use crate::labels::Operator;

/// Bounds the recursion.
const MAX_DEPTH: usize = 50;

/// Parses a selector. An empty one matches everything.
pub(super) fn parse(text: &str, scope: Scope) -> Result<Expression, Remedy> {
    let mut parser = Parser { rest: text, scope };
    if parser.is_at_end() {
        return Ok(Expression::everything());
    }
    let expression = parser.any(MAX_DEPTH)?;
    if !parser.is_at_end() {
        return Err("must have an operator between two conditions");
    }
    Ok(expression)
}

struct Parser<'a> {
    rest: &'a str,
    scope: Scope,
}

impl<'a> Parser<'a> {
    /// `A || B`
    fn any(&mut self, depth: usize) -> Result<Expression, Remedy> {
        let mut expression = self.all(depth)?;
        while self.eat("||") {
            expression = expression.or(self.all(depth)?)?;
        }
        Ok(expression)
    }

    /// `A && B`
    fn all(&mut self, depth: usize) -> Result<Expression, Remedy> {
        let mut expression = self.one(depth)?;
        while self.eat("&&") {
            expression = expression.and(&self.one(depth)?)?;
        }
        Ok(expression)
    }

    /// `!A`, `(A)` or a condition
    fn one(&mut self, depth: usize) -> Result<Expression, Remedy> {
        let mut is_negated = false;
        while self.eat("!") {
            is_negated = !is_negated;
        }
        let expression = if self.eat("(") {
            let depth = depth.checked_sub(1).ok_or("has too many parentheses")?;
            let expression = self.any(depth)?;
            self.expect(")", "needs a closing parenthesis")?;
            expression
        } else {
            self.condition()?
        };
        if is_negated {
            return expression.not();
        }
        Ok(expression)
    }

    fn condition(&mut self) -> Result<Expression, Remedy> {
        let key = self.word();
        if key.is_empty() {
            return Err("needs a label, has(LABEL) or all()");
        }
        if self.rest.starts_with('(') {
            return self.function(key);
        }
        if self.eat("==") {
            let value = self.string()?;
            return self.compare(key, true, BTreeSet::from([value]));
        }
        if self.eat("!=") {
            let value = self.string()?;
            return self.compare(key, false, BTreeSet::from([value]));
        }
        match self.word() {
            "in" => {
                let values = self.strings()?;
                self.compare(key, true, values)
            }
            "notin" => {
                let values = self.strings()?;
                self.compare(key, false, values)
            }
            "not" if self.word() == "in" => {
                let values = self.strings()?;
                self.compare(key, false, values)
            }
            "contains" | "starts" | "startswith" | "ends" | "endswith" => {
                Err("Kubernetes compares whole values; list them with in {}")
            }
            _ => Err("needs ==, !=, in or not in after a label"),
        }
    }

    /// `has(LABEL)`, `all()` or `global()`
    fn function(&mut self, name: &str) -> Result<Expression, Remedy> {
        self.expect("(", "needs an opening parenthesis")?;
        let key = self.word();
        self.expect(")", "needs a closing parenthesis")?;
        match (name, key, self.scope) {
            ("has", key, _) if !key.is_empty() => self.require(key, Operator::Exists),
            ("all", "", Scope::Pod) => Ok(Expression::everything()),
            // Host endpoints and GlobalNetworkSets have no namespace.
            ("all", "", Scope::Namespace) => Ok(Expression::requirement(
                Scope::Namespace,
                NAMESPACE_NAME,
                Operator::Exists,
            )),
            ("global", "", Scope::Namespace) => Ok(Expression::requirement(
                Scope::Namespace,
                NAMESPACE_NAME,
                Operator::DoesNotExist,
            )),
            _ => Err("must call has(LABEL) or all()"),
        }
    }

    /// No label has an invalid value, so those do not matter.
    fn compare(
        &self,
        key: &str,
        is_in: bool,
        mut values: BTreeSet<String>,
    ) -> Result<Expression, Remedy> {
        values.retain(|value| is_label_value(value));
        match (is_in, values.is_empty()) {
            (true, true) => Ok(Expression::nothing()),
            (false, true) => Ok(Expression::everything()),
            (true, false) => self.require(key, Operator::In(values)),
            (false, false) => self.require(key, Operator::NotIn(values)),
        }
    }

    /// Calico adds labels to pods and namespaces. Kubernetes has only the one for the name.
    fn require(&self, key: &str, operator: Operator) -> Result<Expression, Remedy> {
        let (scope, key) = match (self.scope, key) {
            (Scope::Pod, "projectcalico.org/namespace")
            | (Scope::Namespace, "projectcalico.org/name") => (Scope::Namespace, NAMESPACE_NAME),
            (Scope::Pod, key)
                if ["projectcalico.org/", "pcns.", "pcsa."]
                    .iter()
                    .any(|prefix| key.starts_with(prefix)) =>
            {
                return Err("uses a label that only Calico adds; use a label of the pods");
            }
            other => other,
        };
        Ok(Expression::requirement(scope, key, operator))
    }

    /// `{'A', 'B'}`
    fn strings(&mut self) -> Result<BTreeSet<String>, Remedy> {
        self.expect("{", "needs a list in braces after in")?;
        let mut values = BTreeSet::new();
        while !self.eat("}") {
            values.insert(self.string()?);
            if !self.eat(",") {
                self.expect("}", "needs a closing brace")?;
                break;
            }
        }
        Ok(values)
    }

    fn string(&mut self) -> Result<String, Remedy> {
        let quote = ["'", "\""]
            .into_iter()
            .find(|quote| self.eat(quote))
            .ok_or("needs quotes around values")?;
        let (value, rest) = self.rest.split_once(quote).ok_or("needs a closing quote")?;
        self.rest = rest;
        Ok(value.to_owned())
    }

    /// The next characters that a label or an operator can have.
    fn word(&mut self) -> &'a str {
        let rest = self.rest.trim_start();
        let is_end = |letter: char| !letter.is_ascii_alphanumeric() && !"_./-".contains(letter);
        let (word, rest) = rest.split_at(rest.find(is_end).unwrap_or(rest.len()));
        self.rest = rest;
        word
    }

    fn eat(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&mut self, token: &str, remedy: Remedy) -> Result<(), Remedy> {
        self.eat(token).ok_or(remedy)
    }

    fn is_at_end(&self) -> bool {
        self.rest.trim_start().is_empty()
    }
}

/// Whether a label can have this value: up to 63 letters, digits, `-`, `_` and `.`, with a letter
/// or digit at both ends.
fn is_label_value(value: &str) -> bool {
    let is_inner = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let is_outer = |letter: char| letter.is_ascii_alphanumeric();
    value.len() <= 63
        && value.chars().all(is_inner)
        && value.chars().next().is_none_or(is_outer)
        && value.chars().next_back().is_none_or(is_outer)
}
