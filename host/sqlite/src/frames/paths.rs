//! Finds how many bytes a subprogram can load on its way out: from the return of a subprogram that it has called to its
//! own end, without passing a *check*. A check is an instruction at which SQLite may call the progress handler. All
//! levels of a cascade can end along such paths, one after the other, and nothing can measure or stop them. So each
//! level counts its path beforehand.
//!
//! The instructions and the jumps between them are a graph, without the jumps that leave a check. The result is its
//! heaviest path.

use std::{collections::BTreeMap, ffi::c_int};

use crate::vdbe::{Instruction, Program, op};

/// The places to which an instruction can jump by the address in a register. One node stands for each set of them, so
/// that the number of edges stays proportional to the program.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Junction {
    /// Where the callers of a subroutine continue.
    AfterSubroutine(c_int),
    /// Where a coroutine continues.
    InCoroutine(c_int),
    /// Where its callers continue when it has a row, and when it has ended.
    AfterRow(c_int),
    AfterLastRow(c_int),
}

/// The first nodes are the instructions, and the others are junctions.
struct Graph {
    successors: Vec<Vec<usize>>,
    instruction_count: usize,
    junctions: BTreeMap<Junction, usize>,
}

impl Graph {
    /// Builds the control-flow graph of a compiled statement, with a node for each instruction.
    fn of_program(program: Program<'_>) -> Self {
        let instruction_count = program.instruction_count();
        let mut graph =
            Self { successors: vec![Vec::new(); instruction_count], instruction_count, junctions: BTreeMap::new() };
        let coroutines = coroutines(program);
        for (address, instruction) in (0..).zip(program.instructions()) {
            let is_in_coroutine = coroutines
                .get(&instruction.operands[0])
                .is_some_and(|coroutine| (coroutine.start..=coroutine.end).contains(&address));
            graph.add(address, instruction, is_in_coroutine);
        }
        graph
    }

    /// Adds the edges of an instruction. `is_in_coroutine` says whether it lies in the coroutine that its first operand
    /// names.
    fn add(&mut self, address: c_int, instruction: Instruction<'_>, is_in_coroutine: bool) {
        let [p1, p2, p3] = instruction.operands;
        let node = address.unsigned_abs() as usize;
        let next = address + 1;
        match instruction.opcode {
            op::GOTO | op::NEXT | op::PREV | op::SORTER_NEXT | op::ROW_SET_READ | op::V_NEXT | op::HALT => {}
            op::GOSUB => self.add_target(Junction::AfterSubroutine(p1), next),
            // It is a check, unless SQLite skips a trigger that already runs.
            op::PROGRAM if instruction.p5 == 0 => {}
            op::PROGRAM => self.add_jump(node, next),
            op::RETURN => {
                self.add_indirect_jump(node, Junction::AfterSubroutine(p1));
                if p3 != 0 {
                    self.add_jump(node, next);
                }
            }
            // Some subroutines get their return address as a number.
            op::INTEGER => {
                self.add_target(Junction::AfterSubroutine(p2), p1.saturating_add(1));
                self.add_jump(node, next);
            }
            op::INIT_COROUTINE => {
                self.add_target(Junction::InCoroutine(p1), p3);
                self.add_jump(node, if p2 == 0 { next } else { p2 });
            }
            op::YIELD if is_in_coroutine => {
                self.add_target(Junction::InCoroutine(p1), next);
                self.add_indirect_jump(node, Junction::AfterRow(p1));
            }
            op::YIELD => {
                self.add_target(Junction::AfterRow(p1), next);
                self.add_target(Junction::AfterLastRow(p1), p2);
                self.add_indirect_jump(node, Junction::InCoroutine(p1));
            }
            op::END_COROUTINE => {
                self.add_target(Junction::InCoroutine(p1), address);
                self.add_indirect_jump(node, Junction::AfterLastRow(p1));
            }
            op::INIT => self.add_jump(node, p2),
            op::JUMP => instruction.operands.into_iter().for_each(|target| self.add_jump(node, target)),
            _ => {
                self.add_jump(node, next);
                if let Some(target) = instruction.branch() {
                    self.add_jump(node, target);
                }
            }
        }
    }

    /// No jump leads to the address 0, which stands for none.
    fn add_jump(&mut self, node: usize, address: c_int) {
        let target = usize::try_from(address).ok().filter(|target| (1..self.instruction_count).contains(target));
        self.successors[node].extend(target);
    }

    fn add_indirect_jump(&mut self, node: usize, junction: Junction) {
        let target = self.node_of(junction);
        self.successors[node].push(target);
    }

    fn add_target(&mut self, junction: Junction, address: c_int) {
        let node = self.node_of(junction);
        self.add_jump(node, address);
    }

    fn node_of(&mut self, junction: Junction) -> usize {
        *self.junctions.entry(junction).or_insert_with(|| {
            self.successors.push(Vec::new());
            self.successors.len() - 1
        })
    }

    /// The nodes, each before its successors. Returns `None` if there is a cycle.
    fn topological_order(&self) -> Option<Vec<usize>> {
        let mut predecessors = vec![0_usize; self.successors.len()];
        for successor in self.successors.iter().flatten() {
            predecessors[*successor] += 1;
        }
        let mut ready: Vec<usize> = (0..predecessors.len()).filter(|node| predecessors[*node] == 0).collect();
        let mut sorted = Vec::with_capacity(predecessors.len());
        while let Some(node) = ready.pop() {
            sorted.push(node);
            for successor in &self.successors[node] {
                predecessors[*successor] -= 1;
                if predecessors[*successor] == 0 {
                    ready.push(*successor);
                }
            }
        }
        (sorted.len() == predecessors.len()).then_some(sorted)
    }
}

/// The addresses of a coroutine's first and last instruction.
struct Coroutine {
    start: c_int,
    end: c_int,
}

/// The coroutines, by the registers that have their addresses.
fn coroutines(program: Program<'_>) -> BTreeMap<c_int, Coroutine> {
    let mut coroutines = BTreeMap::<c_int, Coroutine>::new();
    for (address, instruction) in (0..).zip(program.instructions()) {
        let [register, _, start] = instruction.operands;
        if instruction.opcode == op::INIT_COROUTINE {
            coroutines.entry(register).or_insert(Coroutine { start, end: start });
        } else if instruction.opcode == op::END_COROUTINE
            && let Some(coroutine) = coroutines.get_mut(&register)
        {
            coroutine.end = address;
        }
    }
    coroutines
}

/// The most bytes that the program loads on its way out. `loaded_bytes` has what each instruction loads.
pub(super) fn heaviest_exit(program: Program<'_>, loaded_bytes: &[i64]) -> i64 {
    let graph = Graph::of_program(program);
    // An instruction that runs again replaces what it has loaded, so no path loads more than all instructions together.
    let Some(sorted) = graph.topological_order() else { return loaded_bytes.iter().sum() };
    // For each node, the most bytes that a path has loaded when it arrives there.
    let mut arriving_bytes: Vec<Option<i64>> = vec![None; graph.successors.len()];
    for (address, instruction) in program.instructions().enumerate() {
        if instruction.opcode == op::PROGRAM {
            // The second operand is where `RAISE(IGNORE)` continues.
            for returned_to in [address + 1, instruction.operands[1].unsigned_abs() as usize] {
                if (1..graph.instruction_count).contains(&returned_to) {
                    arriving_bytes[returned_to] = Some(0);
                }
            }
        }
    }
    let mut most_bytes = 0_i64;
    for node in sorted {
        let Some(before) = arriving_bytes[node] else { continue };
        let after = before + loaded_bytes.get(node).unwrap_or(&0);
        let instruction = node.try_into().ok().and_then(|address| program.instruction(address));
        if instruction.is_some_and(|last| last.opcode == op::HALT) {
            most_bytes = most_bytes.max(after);
        }
        for successor in &graph.successors[node] {
            arriving_bytes[*successor] = arriving_bytes[*successor].max(Some(after));
        }
    }
    most_bytes
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::vdbe::read_compiled;

    /// The most columns that the statement's first subprogram reads on its way out.
    fn columns_read(schema: &str, sql: &str) -> i64 {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(schema).unwrap();
        let _statement = conn.prepare(sql).unwrap();
        let count = |program: Program<'_>| {
            let called = program.instructions().find_map(Instruction::called).unwrap();
            let loads: Vec<i64> = called.instructions().map(|one| (one.opcode == op::COLUMN).into()).collect();
            heaviest_exit(called, &loads)
        };
        read_compiled(&conn, sql, count).unwrap()
    }

    #[test]
    fn what_a_trigger_reads_after_its_last_call_is_on_its_way_out() {
        let lookups: Vec<String> = (0..50).map(|id| format!("(SELECT x FROM t WHERE id = {id})")).collect();
        let schema = format!(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, x); CREATE TABLE u(x);
             CREATE TRIGGER callee AFTER INSERT ON u BEGIN SELECT 1; END;
             CREATE TRIGGER caller AFTER INSERT ON t BEGIN INSERT INTO u VALUES (1); SELECT {}; END",
            lookups.join(", ")
        );
        assert_eq!(columns_read(&schema, "INSERT INTO t VALUES (1, 1)"), 50);
    }

    #[test]
    fn a_level_of_a_cascade_reads_nothing_on_its_way_out() {
        let schema = "CREATE TABLE chain(id INTEGER PRIMARY KEY, parent REFERENCES chain ON DELETE CASCADE, x)";
        assert_eq!(columns_read(schema, "DELETE FROM chain WHERE id = 1"), 0);
    }
}
