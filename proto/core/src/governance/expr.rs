//! Access expressions.
//!
//! ```text
//! expr := term | term ("&" term)+ | term ("|" term)+
//! term := "!" term | "(" expr ")" | "p" | "u:" NAME | "g:" NAME | "r:" NAME
//! ```

use std::fmt;
use std::str::FromStr;

use super::GOVERNANCE;
use crate::access::principal::{ADMIN, MAX_NAME_LEN, Principal};
use crate::ids::TenantId;
use crate::site::access_keys::GATEWAY;

/// The roles that each tenant gives for itself.
const TENANT_ROLES: [&str; 3] = [ADMIN, GOVERNANCE, GATEWAY];

/// The longest expression.
pub const MAX_EXPR_BYTES: usize = 4096;
/// The deepest nesting of parentheses and negations.
pub const MAX_EXPR_DEPTH: usize = 32;

/// A condition on a user's name, groups and roles. `p` matches everyone, and the empty expression no one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expr(Node);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Node {
    Public,
    User(String),
    Group(String),
    Role(String),
    Not(Box<Node>),
    All(Vec<Node>),
    Any(Vec<Node>),
}

/// Where and why an expression is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at position {position}: {why}")]
pub struct SyntaxError {
    /// In characters, from 1.
    pub position: usize,
    /// The expected input.
    pub why: String,
}

impl Default for Expr {
    fn default() -> Expr {
        Expr(Node::Any(Vec::new()))
    }
}

impl Expr {
    /// Whether a user satisfies it. A service user satisfies no negation: an excluded member could act through it.
    ///
    /// This ignores tenants. Use [`Expr::admits`] to decide access.
    pub fn matches(&self, user: &Principal) -> bool {
        self.0.matches(user)
    }

    /// Whether a user satisfies it as a rule of `tenant`. The roles `admin`, `governance` and `gateway` admit only the
    /// users of that tenant and of tenant 0. Their negations exclude the users of every tenant.
    pub fn admits(&self, user: &Principal, tenant: TenantId) -> bool {
        self.matches(user) && (!has_foreign_role(user, tenant) || self.for_outsiders().matches(user))
    }

    /// As [`Expr::reason`], for the result of [`Expr::admits`].
    pub fn reason_in(&self, user: &Principal, tenant: TenantId) -> String {
        if !has_foreign_role(user, tenant) || !self.matches(user) {
            self.reason(user)
        } else if self.admits(user, tenant) {
            self.for_outsiders().reason(user)
        } else {
            format!("has that role only within tenant {}", user.tenant)
        }
    }

    /// What it means for the users of other tenants than its own and tenant 0.
    pub(crate) fn for_outsiders(&self) -> Expr {
        Expr(self.0.for_outsiders(false))
    }

    /// The facts about a user that decide the result, such as `is in group risk`.
    pub fn reason(&self, user: &Principal) -> String {
        let mut facts = Vec::new();
        self.0.facts(user, &mut facts);
        if facts.is_empty() { "is not matched by an empty expression".into() } else { facts.join(" and ") }
    }

    /// Whether it has the term `u:NAME`.
    pub(crate) fn names_user(&self, name: &str) -> bool {
        self.0.names_user(name)
    }

    /// Its groups and roles, as `g:NAME` and `r:NAME`, each with whether it is negated.
    pub(crate) fn literals(&self) -> Vec<(String, bool)> {
        self.0.literals(false)
    }

    /// Whether it admits everyone that `other` does. It compares only their alternatives, so a no may be wrong.
    pub(crate) fn includes(&self, other: &Expr) -> bool {
        let own = self.0.alternatives();
        own.contains(&Node::Public) || other.0.alternatives().iter().all(|term| own.contains(term))
    }
}

fn has_foreign_role(user: &Principal, tenant: TenantId) -> bool {
    ![TenantId(0), tenant].contains(&user.tenant) && user.roles.iter().any(|role| TENANT_ROLES.contains(&role.as_str()))
}

impl Node {
    fn for_outsiders(&self, is_negated: bool) -> Node {
        let each = |terms: &[Node]| -> Vec<Node> { terms.iter().map(|term| term.for_outsiders(is_negated)).collect() };
        match self {
            Node::Role(name) if !is_negated && TENANT_ROLES.contains(&name.as_str()) => Node::Any(Vec::new()),
            Node::Public | Node::User(_) | Node::Group(_) | Node::Role(_) => self.clone(),
            Node::Not(inner) => Node::Not(Box::new(inner.for_outsiders(!is_negated))),
            Node::All(terms) => Node::All(each(terms)),
            Node::Any(terms) => Node::Any(each(terms)),
        }
    }

    fn alternatives(&self) -> &[Node] {
        match self {
            Node::Any(terms) => terms,
            term => std::slice::from_ref(term),
        }
    }

    fn names_user(&self, name: &str) -> bool {
        match self {
            Node::Public | Node::Group(_) | Node::Role(_) => false,
            Node::User(named) => named == name,
            Node::Not(inner) => inner.names_user(name),
            Node::All(terms) | Node::Any(terms) => terms.iter().any(|term| term.names_user(name)),
        }
    }

    fn literals(&self, is_negated: bool) -> Vec<(String, bool)> {
        match self {
            Node::Public | Node::User(_) => Vec::new(),
            Node::Group(name) => vec![(format!("g:{name}"), is_negated)],
            Node::Role(name) => vec![(format!("r:{name}"), is_negated)],
            Node::Not(inner) => inner.literals(!is_negated),
            Node::All(terms) | Node::Any(terms) => terms.iter().flat_map(|term| term.literals(is_negated)).collect(),
        }
    }

    fn matches(&self, user: &Principal) -> bool {
        match self {
            Node::Public => true,
            Node::User(name) => user.name == *name,
            Node::Group(name) => user.groups.contains(name),
            Node::Role(name) => user.roles.contains(name),
            Node::Not(inner) => !user.is_service() && !inner.matches(user),
            Node::All(terms) => terms.iter().all(|term| term.matches(user)),
            Node::Any(terms) => terms.iter().any(|term| term.matches(user)),
        }
    }

    fn facts(&self, user: &Principal, out: &mut Vec<String>) {
        let holds = self.matches(user);
        let not = if holds { "" } else { "not " };
        match self {
            Node::Public => out.push("is a user".into()),
            Node::User(name) => out.push(format!("is {not}the user {name}")),
            Node::Group(name) => out.push(format!("is {not}in group {name}")),
            Node::Role(name) => out.push(format!("{} the role {name}", if holds { "has" } else { "lacks" })),
            Node::Not(_) if user.is_service() => out.push("is a service user, which satisfies no `!`".into()),
            Node::Not(inner) => inner.facts(user, out),
            Node::All(terms) | Node::Any(terms) => {
                // One false term decides a conjunction, and one true term a disjunction.
                let deciding = if holds == matches!(self, Node::All(_)) { terms.len() } else { 1 };
                terms
                    .iter()
                    .filter(|term| term.matches(user) == holds)
                    .take(deciding)
                    .for_each(|term| term.facts(user, out));
            }
        }
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, nested: bool) -> fmt::Result {
        let (terms, operator) = match self {
            Node::Public => return f.write_str("p"),
            Node::User(name) => return write!(f, "u:{name}"),
            Node::Group(name) => return write!(f, "g:{name}"),
            Node::Role(name) => return write!(f, "r:{name}"),
            Node::Not(inner) => return f.write_str("!").and_then(|()| inner.write(f, true)),
            Node::All(terms) => (terms, " & "),
            Node::Any(terms) => (terms, " | "),
        };
        for (nth, term) in terms.iter().enumerate() {
            f.write_str(if nth > 0 {
                operator
            } else if nested {
                "("
            } else {
                ""
            })?;
            term.write(f, true)?;
        }
        f.write_str(if nested { ")" } else { "" })
    }
}

impl fmt::Display for Expr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.write(f, false)
    }
}

impl FromStr for Expr {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Expr, SyntaxError> {
        let too_long = || SyntaxError { position: MAX_EXPR_BYTES, why: format!("the limit is {MAX_EXPR_BYTES} bytes") };
        if text.len() > MAX_EXPR_BYTES {
            return Err(too_long());
        }
        let mut parser = Parser { text, rest: text };
        let expr = if parser.peek().is_none() { Expr::default() } else { Expr(parser.expr(0)?) };
        match parser.peek() {
            Some(_) => Err(parser.error("expected `&`, `|` or the end")),
            // It is stored as it is printed.
            None if expr.to_string().len() > MAX_EXPR_BYTES => Err(too_long()),
            None => Ok(expr),
        }
    }
}

struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
}

impl Parser<'_> {
    fn expr(&mut self, depth: usize) -> Result<Node, SyntaxError> {
        let first = self.term(depth)?;
        let Some(operator @ ('&' | '|')) = self.peek() else { return Ok(first) };
        let mut terms = vec![first];
        while self.take(operator) {
            terms.push(self.term(depth)?);
        }
        if matches!(self.peek(), Some('&' | '|')) {
            return Err(self.error("mixing `&` and `|` needs parentheses"));
        }
        Ok(if operator == '&' { Node::All(terms) } else { Node::Any(terms) })
    }

    fn term(&mut self, depth: usize) -> Result<Node, SyntaxError> {
        if depth > MAX_EXPR_DEPTH {
            return Err(self.error(&format!("the limit is {MAX_EXPR_DEPTH} levels of nesting")));
        }
        if self.take('!') {
            return Ok(Node::Not(Box::new(self.term(depth + 1)?)));
        }
        if self.take('(') {
            let inner = self.expr(depth + 1)?;
            return if self.take(')') { Ok(inner) } else { Err(self.error("expected `&`, `|` or `)`")) };
        }
        let kind = match self.rest.get(..2) {
            Some("u:") => Node::User,
            Some("g:") => Node::Group,
            Some("r:") => Node::Role,
            _ if self.word() == "p" && self.take('p') => return Ok(Node::Public),
            _ => return Err(self.error("expected u:USER, g:GROUP, r:ROLE, `p`, `!` or `(`")),
        };
        self.rest = self.rest[2..].trim_start();
        let name = self.word().to_string();
        if !(1..=MAX_NAME_LEN).contains(&name.len()) {
            return Err(self.error(&format!("expected a name of 1 to {MAX_NAME_LEN} letters, digits, `.`, `_` or `-`")));
        }
        self.rest = &self.rest[name.len()..];
        Ok(kind(name))
    }

    fn word(&self) -> &str {
        self.rest.split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c)).next().unwrap_or_default()
    }

    fn peek(&mut self) -> Option<char> {
        self.rest = self.rest.trim_start();
        self.rest.chars().next()
    }

    fn take(&mut self, sign: char) -> bool {
        let found = self.peek() == Some(sign);
        self.rest = &self.rest[usize::from(found)..];
        found
    }

    fn error(&self, why: &str) -> SyntaxError {
        SyntaxError { position: self.text[..self.text.len() - self.rest.len()].chars().count() + 1, why: why.into() }
    }
}
