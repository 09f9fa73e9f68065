//! SQLite's mathematical functions (<https://www.sqlite.org/lang_mathfunc.html>), for hosts and for the native tests of
//! modules. SQLite calls the C library, which is not the same on every computer, so the crate `libm` computes them
//! here.
//!
//! `libm` chooses instructions by processor only for operations of which IEEE 754 defines every bit (the square root,
//! the fused multiply-add). So results depend neither on the processor nor on which of the crate's features are
//! enabled; other dependencies of the workspace enable some.
//!
//! This crate does not know SQLite's interface: its users register the functions, and convert arguments and results.

#![forbid(unsafe_code)]

use std::f64::consts::PI;

/// All functions. `log` is there twice, with one argument and with two.
pub const FUNCTIONS: &[(&str, Formula)] = &[
    ("acos", Of(libm::acos)),
    ("acosh", Of(libm::acosh)),
    ("asin", Of(libm::asin)),
    ("asinh", Of(libm::asinh)),
    ("atan", Of(libm::atan)),
    ("atan2", OfTwo(libm::atan2)),
    ("atanh", Of(libm::atanh)),
    ("ceil", Rounding(libm::ceil)),
    ("ceiling", Rounding(libm::ceil)),
    ("cos", Of(libm::cos)),
    ("cosh", Of(libm::cosh)),
    ("degrees", Of(|x| x * (180.0 / PI))),
    ("exp", Of(libm::exp)),
    ("floor", Rounding(libm::floor)),
    ("ln", Logarithm(libm::log)),
    ("log", Logarithm(libm::log10)),
    ("log", LogarithmToBase),
    ("log10", Logarithm(libm::log10)),
    ("log2", Logarithm(libm::log2)),
    ("mod", OfTwo(libm::fmod)),
    ("pi", Constant(PI)),
    ("pow", OfTwo(libm::pow)),
    ("power", OfTwo(libm::pow)),
    ("radians", Of(|x| x * (PI / 180.0))),
    ("sin", Of(libm::sin)),
    ("sinh", Of(libm::sinh)),
    ("sqrt", Of(libm::sqrt)),
    ("tan", Of(libm::tan)),
    ("tanh", Of(libm::tanh)),
    ("trunc", Rounding(libm::trunc)),
];

/// SQL that converts the text `?1` to a number, or to NULL if it is not one. Arithmetic accepts text that only begins
/// with a number; `sign` does not.
pub const NUMBER_OF_TEXT: &str = "SELECT CASE WHEN sign(?1) IS NOT NULL THEN ?1 * 1 END";

/// A number of SQL.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    /// A 64-bit integer.
    Integer(i64),
    /// A floating-point number. A result may be NaN, which SQLite returns as NULL.
    Real(f64),
}

/// How a function computes its result. The result is NULL if an argument or the result is not a number.
#[derive(Clone, Copy, Debug)]
pub enum Formula {
    /// Always the same number.
    Constant(f64),
    /// A function of one number.
    Of(fn(f64) -> f64),
    /// A function of two numbers.
    OfTwo(fn(f64, f64) -> f64),
    /// Rounds a real number; returns an integer unchanged.
    Rounding(fn(f64) -> f64),
    /// The logarithm of a positive number.
    Logarithm(fn(f64) -> f64),
    /// The logarithm of a positive number to a positive base other than 1.
    LogarithmToBase,
}

use Formula::{Constant, Logarithm, LogarithmToBase, Of, OfTwo, Rounding};

impl Formula {
    /// The number of the function's arguments.
    #[must_use]
    pub fn arguments(self) -> i32 {
        match self {
            Constant(_) => 0,
            Of(_) | Rounding(_) | Logarithm(_) => 1,
            OfTwo(_) | LogarithmToBase => 2,
        }
    }

    /// Computes the result; `None` is NULL. `argument` returns the argument at a position, `None` if it is not a
    /// number. It is called once for each argument, in their order.
    ///
    /// # Errors
    ///
    /// The first error of `argument`.
    pub fn compute<E>(self, mut argument: impl FnMut(usize) -> Result<Option<Number>, E>) -> Result<Option<Number>, E> {
        let mut real = |at: usize| Ok(argument(at)?.map(Number::real));
        let result = match self {
            Constant(value) => Some(value),
            Of(f) => real(0)?.map(f),
            OfTwo(f) => real(0)?.zip(real(1)?).map(|(x, y)| f(x, y)),
            Rounding(f) => {
                return Ok(argument(0)?.map(|number| match number {
                    Number::Real(x) => Number::Real(f(x)),
                    Number::Integer(_) => number,
                }));
            }
            Logarithm(f) => real(0)?.filter(|x| *x > 0.0).map(f),
            LogarithmToBase => {
                let base = real(0)?.filter(|base| *base > 0.0).map(libm::log).filter(|base| *base != 0.0);
                base.zip(real(1)?.filter(|x| *x > 0.0)).map(|(base, x)| libm::log(x) / base)
            }
        };
        Ok(result.map(Number::Real))
    }
}

impl Number {
    fn real(self) -> f64 {
        match self {
            Self::Integer(number) => number as f64,
            Self::Real(number) => number,
        }
    }
}
