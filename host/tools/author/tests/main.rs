//! Tests of what authors do, in each language: new projects, their builds and their modules.

mod derived;
mod json;
mod languages;
mod projects;
mod python;
mod rig;
mod rust;
mod services;
mod typescript;
mod zones;
