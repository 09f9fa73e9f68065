//! Checks that three idioms stay out of the code. Each saves a line, and makes the reader work for it.

use anyhow::{Context, Result};
use syn::{
    Expr, ExprMethodCall, FnArg, Local, Pat, Signature,
    spanned::Spanned,
    visit::{self, Visit},
};

use crate::tree::{ensure_none, rust_files};

/// Collects the line of each idiom in a file, with advice on what to write instead.
#[derive(Default)]
struct IdiomFinder {
    findings: Vec<(usize, &'static str)>,
}

impl IdiomFinder {
    fn report(&mut self, place: &impl Spanned, advice: &'static str) {
        self.findings.push((place.span().start().line, advice));
    }
}

impl Visit<'_> for IdiomFinder {
    fn visit_local(&mut self, local: &Local) {
        let pattern = if let Pat::Type(typed) = &local.pat { &*typed.pat } else { &local.pat };
        // With `else`, the tuple tests several values at once, which separate statements cannot do.
        if let Some(init) = &local.init
            && init.diverge.is_none()
            && matches!((pattern, &*init.expr), (Pat::Tuple(_), Expr::Tuple(_)))
        {
            self.report(local, "give each binding its own `let`");
        }
        visit::visit_local(self, local);
    }

    fn visit_signature(&mut self, signature: &Signature) {
        for parameter in &signature.inputs {
            if let FnArg::Typed(typed) = parameter
                && matches!(&*typed.pat, Pat::Tuple(tuple) if !tuple.elems.is_empty())
            {
                self.report(parameter, "take separate parameters, or a struct with named fields");
            }
        }
    }

    fn visit_expr_method_call(&mut self, call: &ExprMethodCall) {
        if call.method == "filter"
            && let Some(Expr::Closure(closure)) = call.args.first()
            && matches!(closure.inputs.first(), Some(Pat::Wild(_)))
        {
            self.report(&call.method, "write `if` instead of a filter that ignores its value");
        }
        visit::visit_expr_method_call(self, call);
    }
}

fn find_idioms(source: &str) -> Result<Vec<(usize, &'static str)>> {
    let mut finder = IdiomFinder::default();
    finder.visit_file(&syn::parse_file(source)?);
    Ok(finder.findings)
}

#[test]
fn the_check_finds_each_idiom_and_spares_their_neighbors() -> Result<()> {
    let source = "fn send((file, offset): (File, u64)) {
        let (begun, sent) = (now(), 0);
        let secret = secret.filter(|_| is_own);
        let (left, right) = split();
        let (Some(first), Some(last)) = (first, last) else { return };
        let secret = secret.filter(|secret| secret.is_own);
    }";
    let lines: Vec<usize> = find_idioms(source)?.into_iter().map(|(line, _)| line).collect();
    assert_eq!(lines, [1, 2, 3]);
    Ok(())
}

#[test]
fn code_states_one_fact_at_a_time() -> Result<()> {
    let mut offenders = Vec::new();
    for (name, source) in rust_files()? {
        for (line, advice) in find_idioms(&source).with_context(|| format!("parsing {name}"))? {
            offenders.push(format!("{name}:{line}: {advice}"));
        }
    }
    ensure_none("compressed code", &offenders)
}
