use proptest::prelude::*;

use super::*;
use crate::access::principal::Principal;

fn user(name: &str, groups: &[&str]) -> Principal {
    Principal {
        name: name.into(),
        groups: groups.iter().map(|group| group.to_string()).collect(),
        ..Principal::default()
    }
}

#[test]
fn an_expression_names_the_facts_that_decide() {
    let expr: Expr = " g:risk&!u: intern ".parse().unwrap();
    assert_eq!(expr.to_string(), "g:risk & !u:intern");
    for (user, matches, reason) in [
        (user("ada", &["risk"]), true, "is in group risk and is not the user intern"),
        (user("intern", &["risk"]), false, "is the user intern"),
        (user("bob", &[]), false, "is not in group risk"),
    ] {
        assert_eq!((expr.matches(&user), expr.reason(&user).as_str()), (matches, reason));
    }
    assert_eq!(
        ["p", "", "!p"].map(|text| text.parse::<Expr>().unwrap().matches(&user("a", &[]))),
        [true, false, false]
    );
}

#[test]
fn a_tenants_roles_pass_only_its_own_rules() {
    use crate::ids::TenantId;

    let lena = Principal { tenant: TenantId(1), roles: vec!["admin".into(), GOVERNANCE.into()], ..user("lena", &[]) };
    for (text, in_cluster, in_tenant) in [
        ("r:governance | r:admin", false, true),
        ("r:admin | u:lena", true, true),
        ("!r:admin", false, false),
        ("!!r:admin", false, true),
    ] {
        let expr: Expr = text.parse().unwrap();
        assert_eq!([0, 1].map(|tenant| expr.admits(&lena, TenantId(tenant))), [in_cluster, in_tenant], "{text}");
        assert_eq!(expr.admits(&Principal { tenant: TenantId(0), ..lena.clone() }, TenantId(1)), in_tenant, "{text}");
    }
}

#[test]
fn a_syntax_error_has_its_position() {
    let deep = "!".repeat(MAX_EXPR_DEPTH + 1) + "p";
    let long = "p|".repeat(MAX_EXPR_BYTES / 3) + "p";
    for (text, position) in [
        ("g:a & g:b | g:c", 11),
        ("g:a && g:b", 6),
        ("(p", 3),
        ("p)", 2),
        ("u:", 3),
        ("public", 1),
        ("u:zoë", 5),
        (&deep, MAX_EXPR_DEPTH + 2),
        (&long, MAX_EXPR_BYTES),
    ] {
        assert_eq!(text.parse::<Expr>().unwrap_err().position, position, "{text}");
    }
}

/// An expression, and whether a user `a` in group `a` matches it.
fn expression() -> impl Strategy<Value = (String, bool)> {
    let leaf = prop::sample::select(vec![("p", true), ("u:a", true), ("u:b", false), ("g:a", true), ("r:a", false)]);
    leaf.prop_map(|(text, value)| (text.to_string(), value)).prop_recursive(6, 40, 4, |inner| {
        (prop::collection::vec(inner, 1..4), any::<[bool; 2]>()).prop_map(|(terms, [all, not])| {
            let (texts, values): (Vec<_>, Vec<_>) = terms.into_iter().unzip();
            let value = if all { !values.contains(&false) } else { values.contains(&true) };
            (format!("{}({})", if not { "!" } else { "" }, texts.join(if all { "&" } else { " |" })), value != not)
        })
    })
}

proptest! {
    #[test]
    fn expressions_evaluate_and_round_trip((text, value) in expression()) {
        let expr: Expr = text.parse().unwrap();
        prop_assert_eq!(expr.matches(&user("a", &["a"])), value);
        prop_assert_eq!(expr.to_string().parse(), Ok(expr));
    }

    #[test]
    fn any_text_parses_or_fails_within_its_length(text in "[pugr:!&|() aé\\n]{0,24}") {
        match text.parse::<Expr>() {
            Ok(expr) => prop_assert_eq!(expr.to_string().parse(), Ok(expr)),
            Err(error) => prop_assert!((1..=text.chars().count() + 1).contains(&error.position)),
        }
    }
}
