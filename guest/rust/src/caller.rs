//! [`Caller`]: who made a call, and the check of its roles.

use crate::{Caller, CallerKind, Context, Failure};

/// What the principal of another machine begins with.
const MACHINE: &str = "machine:";

static ANONYMOUS: Caller = Caller::anonymous();

impl Context {
    /// Who made the call. Anonymous in migrations.
    pub fn caller(&self) -> &Caller {
        self.caller.as_ref().unwrap_or(&ANONYMOUS)
    }
}

impl Caller {
    /// Whether the caller has not proved a name. Its `principal` is empty then.
    pub fn is_anonymous(&self) -> bool {
        self.kind == CallerKind::Anonymous && self.principal.is_empty()
    }

    /// The name of the machine that calls; `None` for a client. No client can pass for a machine.
    pub fn machine(&self) -> Option<&str> {
        // A machine's principal has the kind `Anonymous`. A client can get a principal with the same prefix only from a
        // token or a certificate, which have other kinds.
        if self.kind == CallerKind::Anonymous { self.principal.strip_prefix(MACHINE) } else { None }
    }

    /// Whether the caller has the role with exactly this name. No role includes another one here, not even `admin`.
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }

    /// Refuses a caller that does not have this role.
    ///
    /// # Errors
    ///
    /// UNAUTHENTICATED if the caller is anonymous, otherwise PERMISSION_DENIED.
    pub fn require_role(&self, role: &str) -> Result<(), Failure> {
        if self.has_role(role) {
            Ok(())
        } else if self.is_anonymous() {
            Err(Failure::unauthenticated(format!("this call needs the role {role}, and the caller is anonymous")))
        } else {
            let name = &self.principal;
            Err(Failure::permission_denied(format!("this call needs the role {role}, which {name} does not have")))
        }
    }

    /// The value of a claim of the caller's token; `None` if the token has none, or the operator does not pass it.
    pub fn claim(&self, name: &str) -> Option<&str> {
        self.claims.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
    }
}

/// Callers for tests.
impl Caller {
    /// A caller without a name and without roles.
    pub const fn anonymous() -> Self {
        Self { principal: String::new(), kind: CallerKind::Anonymous, roles: Vec::new(), claims: Vec::new() }
    }

    /// A caller with a token, without roles.
    pub fn token(principal: impl Into<String>) -> Self {
        Self { principal: principal.into(), kind: CallerKind::Token, ..Self::anonymous() }
    }

    /// A caller with a certificate, without roles.
    pub fn certificate(principal: impl Into<String>) -> Self {
        Self { kind: CallerKind::Certificate, ..Self::token(principal) }
    }

    /// Another machine, without roles.
    pub fn of_machine(name: &str) -> Self {
        Self { principal: [MACHINE, name].concat(), ..Self::anonymous() }
    }

    /// Adds a role.
    #[must_use]
    pub fn with_role(mut self, role: impl Into<String>) -> Self {
        self.roles.push(role.into());
        self.roles.sort();
        self
    }

    /// Adds a claim.
    #[must_use]
    pub fn with_claim(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.claims.push((name.into(), value.into()));
        self.claims.sort();
        self
    }
}
