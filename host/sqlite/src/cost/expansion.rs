//! Computes the length of a statement after SQLite has expanded it. While it compiles, SQLite copies the text of a view
//! or a CTE to each place that names it, and the expression of a column, an alias or a window to each place that names
//! that. So a text grows with each level: thirty levels of `x + x AS x` make a billion names.
//!
//! [`measure_text`] goes through a text as SQLite does, each SELECT with the names that it can use, and adds up the
//! copies. It does not know the whole grammar, only where the parts of a SELECT begin. If the meaning of a name is
//! unclear, it counts the longest expression that the name could stand for, so the sum may be too high, but not too
//! low.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use super::{
    clauses::{Clause, Cte, is_query, split_conditions, split_items},
    tokens::{Part, Token, is_word_byte},
};

/// Minimum bytes that a token counts, because SQLite's form of it has a minimum size.
const TOKEN_BYTES: u64 = 4;

/// Bytes of a column's name that cost nothing if the name stands for another column.
const NAME_BYTES_FREE: u64 = 64;

/// Maximum number of columns that are known by name. If there are more, each name counts as the longest expression.
const COLUMNS_MAX: usize = 256;

/// How often the parts of a text may be read, on average. Nested WITH clauses read them repeatedly.
const READINGS_MAX: u64 = 16;

/// Number of outer names visible in a subquery that cost one step, because they are copied.
const VISIBLE_NAMES_PER_STEP: u64 = 4;

/// Number of comparisons between names that cost one step.
const COMPARISONS_PER_STEP: u64 = 8 << 10;

/// Maximum depth of one expression. SQLite refuses deeper ones.
const LEVELS_MAX: u64 = 1000;

/// Square of an expression's depth that costs one step: at each level SQLite reads all levels below it.
const LEVELS_PER_STEP: u64 = 1 << 10;

/// Maximum number of tables in a join. SQLite refuses more.
const JOINED_MAX: u64 = 64;

/// The work of compiling a text.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    /// Bytes of the text after SQLite has expanded it.
    pub(super) bytes: u64,
    /// Steps for work that the length does not reflect: looking up names, and finding the best order of joins.
    pub(super) steps: u64,
    /// Depth of the deepest expression after SQLite has replaced names by expressions. SQLite's recursion is as deep.
    pub(super) levels: u64,
}

impl Work {
    /// The work of a text that is too complex to be compiled.
    const TOO_COMPLEX: Work = Work { bytes: u64::MAX, steps: 0, levels: 0 };

    /// The work of a text with this length, and no other work.
    pub(super) fn of_bytes(bytes: u64) -> Work {
        Work { bytes, ..Work::default() }
    }

    fn of_steps(steps: u64) -> Work {
        Work { steps, ..Work::default() }
    }

    pub(super) fn add(&mut self, more: Work) {
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.steps = self.steps.saturating_add(more.steps);
        self.levels = self.levels.max(more.levels);
    }
}

/// The size of an expression that a name stands for.
#[derive(Clone, Copy, Debug, Default)]
struct ExpressionSize {
    /// Bytes of the expression after SQLite has expanded it.
    bytes: u64,
    levels: u64,
}

impl ExpressionSize {
    /// The larger length and the larger depth of the two.
    fn max(self, other: ExpressionSize) -> ExpressionSize {
        ExpressionSize { bytes: self.bytes.max(other.bytes), levels: self.levels.max(other.levels) }
    }
}

/// The sizes of the expressions that columns stand for, by the columns' names. Plain columns of tables are left out.
#[derive(Clone, Debug, Default)]
struct Columns(BTreeMap<String, ExpressionSize>);

impl Columns {
    /// The key for an expression that any name may stand for.
    const ANY: &str = "";

    fn add(&mut self, name: &str, size: ExpressionSize) {
        if size.bytes > 0 || size.levels > 0 {
            let previous = self.0.get(name).copied().unwrap_or_default();
            self.0.insert(name.to_owned(), previous.max(size));
        }
        if self.0.len() > COLUMNS_MAX {
            self.forget_names();
        }
    }

    fn add_all(&mut self, other: &Columns) {
        other.0.iter().for_each(|(name, size)| self.add(name, *size));
    }

    /// Replaces all columns by one that any name may stand for, with the size of the longest. This can only raise the
    /// cost.
    fn forget_names(&mut self) {
        self.0 = BTreeMap::from([(Columns::ANY.to_owned(), self.longest())]);
    }

    fn longest(&self) -> ExpressionSize {
        self.0.values().copied().fold(ExpressionSize::default(), ExpressionSize::max)
    }

    /// The size of the longest expression that this name may stand for.
    fn size_of(&self, name: &str) -> ExpressionSize {
        if name.starts_with("column") || !name.bytes().all(is_word_byte) {
            // SQLite may have chosen the name itself: `column1`, or the text of an expression.
            return self.longest();
        }
        [name, Columns::ANY]
            .into_iter()
            .filter_map(|name| self.0.get(name))
            .copied()
            .fold(ExpressionSize::default(), ExpressionSize::max)
    }
}

/// A table, view, CTE or subquery, which a FROM clause can name.
#[derive(Clone, Debug, Default)]
pub(super) struct Relation {
    /// The work of compiling it at each place that names it.
    pub(super) work: Work,
    columns: Columns,
    /// Number of the columns that a name is looked up in.
    width: u64,
    /// Number of tables that it adds to a join.
    joined_tables: u64,
    /// Number of SELECTs that it combines with UNION and similar operators.
    compound_terms: u64,
    /// Number of conditions in it that are joined by OR.
    branches: u64,
}

impl Relation {
    /// Combines two SELECTs. Their columns correspond by position, not by name.
    fn union(mut self, other: Relation) -> Relation {
        self.columns.add_all(&other.columns);
        Relation {
            width: self.width.max(other.width),
            joined_tables: self.joined_tables.max(other.joined_tables),
            compound_terms: self.compound_terms.saturating_add(other.compound_terms),
            branches: self.branches.saturating_add(other.branches),
            ..self.renamed()
        }
    }

    /// The same relation with other, unknown names for its columns.
    fn renamed(mut self) -> Relation {
        self.columns.forget_names();
        self
    }
}

/// Tables and views, by their names in lower case.
pub(super) type Schema = BTreeMap<String, Arc<Relation>>;

/// Measures a text. The work does not include the text's own bytes. It is [`Work::TOO_COMPLEX`] if the text is too
/// complex to measure.
pub(super) fn measure_text(sql: &str, schema: &Schema) -> Relation {
    let too_complex = Relation { work: Work::TOO_COMPLEX, ..Relation::default() };
    let Some(parts) = Part::parse(sql) else { return too_complex };
    let parts: Vec<&Part<'_>> = parts.iter().collect();
    let bytes = unexpanded_bytes(&parts);
    let mut reader = TextMeasurer {
        schema,
        ctes: Schema::new(),
        scope: Scope::default(),
        work: Work::default(),
        width: 0,
        tokens: 0,
        levels_below: 0,
        remaining_bytes: bytes.saturating_add(sql.len() as u64).saturating_mul(READINGS_MAX),
    };
    // A trigger has several statements. The reader adds up the work of all, and the first one gives the columns.
    let statements = parts.split(|part| part.is_sign(b';')).map(|statement| reader.statement(statement));
    let relation = statements.reduce(|first, _| first).unwrap_or_default();
    if reader.remaining_bytes == 0 && bytes > 0 {
        return too_complex;
    }
    let TextMeasurer { mut work, width, .. } = reader;
    // SQLite compares each name with each column, and in a NATURAL JOIN the columns with each other.
    let comparisons = width.saturating_mul(width.saturating_add(work.bytes / TOKEN_BYTES));
    work.add(Work::of_steps(comparisons / COMPARISONS_PER_STEP));
    Relation { work: Work { bytes: work.bytes.saturating_sub(bytes), ..work }, ..relation }
}

/// Reads a text, and adds up the work.
struct TextMeasurer<'r> {
    schema: &'r Schema,
    /// The CTEs that can be named at this place.
    ctes: Schema,
    scope: Scope,
    work: Work,
    /// Total number of columns in all tables that the text names.
    width: u64,
    /// Number of tokens in expressions so far.
    tokens: u64,
    /// Depth of the deepest expression below the current one: through a name in it, or in the tables of a subquery in
    /// it.
    levels_below: u64,
    /// Bytes of parts that may still be read. At 0 the text counts as too complex, which bounds the time of measuring
    /// it.
    remaining_bytes: u64,
}

/// The names that a SELECT can use.
#[derive(Default)]
struct Scope {
    /// The columns that can be named at this place.
    visible: Columns,
    /// The columns of the SELECT's own tables that have not been named yet.
    unused: Columns,
    /// Bytes of the own columns that have been named. The table's text already includes them, so their first copy is
    /// free.
    free_bytes: u64,
    /// Number of tables in EXISTS, which SQLite may turn into a join.
    exists_tables: u64,
}

impl Scope {
    /// The size of the expression that a name stands for. The first use of one of the SELECT's own columns is also
    /// noted as free.
    fn use_name(&mut self, name: &str) -> ExpressionSize {
        let unused = &mut self.unused.0;
        let first_use = unused.remove(name).or_else(|| unused.remove(Columns::ANY)).unwrap_or_default();
        self.free_bytes = self.free_bytes.saturating_add(first_use.bytes);
        self.visible.size_of(name)
    }
}

impl TextMeasurer<'_> {
    /// Measures one statement, which may be a definition.
    fn statement(&mut self, parts: &[&Part<'_>]) -> Relation {
        let is_create = parts.first().is_some_and(|part| part.is("create"));
        let creates = |what: &str| is_create && parts.iter().take(3).any(|part| part.is(what));
        match parts.iter().take_while(|part| !part.is("as")).find_map(|part| part.group()) {
            Some(definitions) if creates("table") => self.table(&definitions),
            Some(_) if creates("view") => self.query(parts).renamed(),
            _ => self.query(parts),
        }
    }

    /// Measures a table, from the text in its definition's parentheses.
    fn table(&mut self, definitions: &[&Part<'_>]) -> Relation {
        let mut generated = BTreeMap::new();
        let mut uses = BTreeMap::new();
        let mut width = 0;
        for definition in definitions.split(|part| part.is_sign(b',')) {
            width += 1;
            let expression = definition.iter().skip_while(|part| !part.is("as")).find_map(|part| part.group());
            if let (Some(name), Some(expression)) = (definition.first().and_then(|part| part.name()), expression) {
                uses.insert(name.clone(), self.names_in(&expression));
                generated.insert(name, expression);
            }
        }
        for name in dependency_order(&uses) {
            let size = generated.get(name).map(|expression| self.measure(expression).0).unwrap_or_default();
            self.scope.visible.add(name, size);
        }
        self.measure(definitions);
        Relation {
            columns: mem::take(&mut self.scope.visible),
            width,
            joined_tables: 1,
            compound_terms: 1,
            ..Relation::default()
        }
    }

    /// Measures a statement, or a query in parentheses.
    fn query(&mut self, parts: &[&Part<'_>]) -> Relation {
        let work_before = self.work;
        let mut parts = parts.to_vec();
        self.work.levels = 0;
        let with = parts.iter().position(|part| part.is("with"));
        let outer_ctes = with.map(|with| self.take_ctes(&mut parts, with));
        let selects = parts.split(|part| part.is_any(&["union", "intersect", "except"]));
        let query = selects.map(|select| self.select(select)).reduce(Relation::union).unwrap_or_default();
        self.ctes = outer_ctes.unwrap_or_else(|| mem::take(&mut self.ctes));
        let work = Work {
            bytes: self.work.bytes.saturating_sub(work_before.bytes),
            steps: self.work.steps.saturating_sub(work_before.steps),
            levels: self.work.levels,
        };
        self.work.levels = work.levels.max(work_before.levels);
        Relation { work, ..query }
    }

    /// Removes the CTEs, which begin at `with`, from a query, and measures them. Their work counts at each place that
    /// names them. Returns the CTEs that could be named before.
    fn take_ctes(&mut self, parts: &mut Vec<&Part<'_>>, with: usize) -> Schema {
        let outer_ctes = self.ctes.clone();
        self.remaining_bytes = self.remaining_bytes.saturating_sub(outer_ctes.len() as u64 * TOKEN_BYTES);
        let mut end = with + 1 + usize::from(parts.get(with + 1).is_some_and(|part| part.is("recursive")));
        let mut ctes = BTreeMap::new();
        let mut uses = BTreeMap::new();
        while let Some(cte) = parts.get(end..).and_then(Cte::first) {
            end += cte.part_count;
            uses.insert(cte.name.clone(), self.names_in(&cte.query));
            ctes.insert(cte.name.clone(), cte);
        }
        if !ctes.is_empty() {
            parts.drain(with..end);
        }
        for name in dependency_order(&uses) {
            let Some(cte) = ctes.remove(name) else { continue };
            // In its own query, a recursive CTE stands for rows that were computed before.
            self.ctes.insert(name.to_owned(), Arc::default());
            let work_before = self.work;
            let relation = self.query(&cte.query);
            self.work = work_before;
            self.ctes.insert(name.to_owned(), Arc::new(if cte.renames { relation.renamed() } else { relation }));
        }
        outer_ctes
    }

    /// Measures one SELECT, or another statement. Each clause is measured when the names that it can use are known:
    /// first the tables, then the windows, then the list of columns, and then all other clauses.
    fn select(&mut self, parts: &[&Part<'_>]) -> Relation {
        let (windows, parts) = take_windows(parts);
        self.work.add(Work::of_steps(self.scope.visible.0.len() as u64 / VISIBLE_NAMES_PER_STEP));
        let inner = Scope { visible: self.scope.visible.clone(), ..Scope::default() };
        let outer = mem::replace(&mut self.scope, inner);
        let bytes_before = self.work.bytes;
        let mut tables = Vec::new();
        let mut others = Vec::new();
        for (clause, mut item) in split_items(&parts, Clause::Other) {
            if clause == Clause::Tables {
                item = self.take_leading_table(item, &mut tables);
            }
            others.push((clause, item));
        }
        let mut select = Relation { compound_terms: 1, ..Relation::default() };
        let mut sources = Columns::default();
        let mut conditions = Conditions::default();
        let mut table_bytes = 0_u64;
        for table in &tables {
            sources.add_all(&table.columns);
            select.width = select.width.saturating_add(table.width);
            select.joined_tables = select.joined_tables.saturating_add(table.joined_tables.max(1));
            select.compound_terms = select.compound_terms.saturating_mul(table.compound_terms.max(1));
            conditions.add(table.work.bytes, table.branches);
            table_bytes = table_bytes.saturating_add(table.work.bytes);
        }
        self.scope.visible.add_all(&sources);
        self.scope.unused = sources.clone();
        for (name, group) in windows {
            let (size, _) = self.measure(&[group]);
            self.scope.visible.add(&name, size);
        }
        let (column_items, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(clause, _)| *clause == Clause::Columns);
        for (_, item) in &column_items {
            self.column(item, &sources, &mut select);
        }
        self.width = self.width.saturating_add(select.width).saturating_add(column_items.len() as u64);
        // Names in the other clauses may also refer to the SELECT's own columns.
        self.scope.visible.add_all(&select.columns);
        for (clause, item) in &others {
            if *clause == Clause::By && item.first().is_some_and(|part| part.name().is_none()) {
                // The item is the number of a column.
                self.add_bytes(select.columns.longest().bytes);
            }
            let (size, branches) = self.measure(item);
            conditions.add(size.bytes, branches);
            if *clause == Clause::Values {
                select.columns.add(Columns::ANY, size);
            }
        }
        self.add_bytes(conditions.copied_bytes());
        // The first use of each of the tables' columns is already a part of the table's text.
        self.work.bytes = self.work.bytes.saturating_sub(self.scope.free_bytes).max(bytes_before);
        // If a table combines SELECTs by UNION ALL, SQLite copies this SELECT, with its other tables, for each of them.
        let own_bytes = self.work.bytes.saturating_sub(bytes_before).saturating_sub(table_bytes);
        self.add_bytes(own_bytes.saturating_mul(select.compound_terms - 1));
        for table in &tables {
            self.add_bytes(table.work.bytes.saturating_mul(select.compound_terms / table.compound_terms.max(1) - 1));
        }
        select.joined_tables = select.joined_tables.saturating_add(self.scope.exists_tables);
        // For each table, SQLite considers the sets of other tables by which its indexes could be searched.
        self.work.add(Work::of_steps(select.joined_tables.min(JOINED_MAX).pow(4) / 8));
        select.branches = conditions.branches;
        self.scope = outer;
        select
    }

    /// Takes the table at the beginning of an item of a FROM clause. Returns the rest of the item.
    fn take_leading_table<'p>(
        &mut self,
        item: Vec<&'p Part<'p>>,
        tables: &mut Vec<Arc<Relation>>,
    ) -> Vec<&'p Part<'p>> {
        // Skip OR IGNORE in UPDATE OR IGNORE …
        let skipped = if item.first().is_some_and(|part| part.is("or")) { 2 } else { 0 };
        match item.get(skipped) {
            Some(Part::Group(inside)) => {
                let table = self.query(&inside.iter().collect::<Vec<_>>());
                self.levels_below = self.levels_below.max(table.work.levels);
                tables.push(Arc::new(table));
            }
            Some(part) => self.add_named_table(&part.name().unwrap_or_default(), tables),
            None => (),
        }
        item.into_iter().skip(skipped + 1).collect()
    }

    /// Adds the table, view or CTE that a name may stand for.
    fn add_named_table(&mut self, name: &str, tables: &mut Vec<Arc<Relation>>) {
        let candidates = [self.ctes.get(name), self.schema.get(name)];
        for table in candidates.into_iter().flatten() {
            self.work.add(table.work);
            self.levels_below = self.levels_below.max(table.work.levels);
            tables.push(Arc::clone(table));
        }
    }

    /// Measures a column in the list of a SELECT that reads from these `sources`.
    fn column(&mut self, column: &[&Part<'_>], sources: &Columns, select: &mut Relation) {
        let (expression, name) = match column {
            [.., last] if last.is_sign(b'*') => {
                select.columns.add_all(sources);
                return;
            }
            [expression @ .., word, alias] if word.is("as") => (expression, alias.name()),
            // The column has the name of the one that is collated.
            [.., word, _] if word.is("collate") => (column, None),
            _ => (column, column.last().and_then(|last| last.name())),
        };
        let (mut size, _) = self.measure(expression);
        if matches!(expression, [Part::Token(_)]) || matches!(expression, [_, dot, _] if dot.is_sign(b'.')) {
            size.bytes = size.bytes.saturating_sub(unexpanded_bytes(expression).min(NAME_BYTES_FREE));
        }
        select.columns.add(&name.unwrap_or_default(), size);
    }

    /// Adds bytes to the expanded text.
    fn add_bytes(&mut self, bytes: u64) {
        self.work.bytes = self.work.bytes.saturating_add(bytes);
    }

    /// The size of an expression, and the number of its branches.
    fn measure(&mut self, parts: &[&Part<'_>]) -> (ExpressionSize, u64) {
        let bytes_before = self.work.bytes;
        let tokens_before = self.tokens;
        let outer_levels = mem::take(&mut self.levels_below);
        let branches = self.expression(parts);
        // Each level of the expression itself has a token, and a plain name has no levels.
        let own_levels = (self.tokens - tokens_before).saturating_sub(1).min(LEVELS_MAX);
        let size = ExpressionSize {
            bytes: self.work.bytes.saturating_sub(bytes_before),
            levels: own_levels.saturating_add(self.levels_below),
        };
        self.levels_below = self.levels_below.max(outer_levels);
        let steps = size.levels.saturating_mul(size.levels) / LEVELS_PER_STEP;
        self.work.add(Work { steps, levels: size.levels, ..Work::default() });
        (size, branches)
    }

    /// Adds the text of an expression, after its expansion. Returns the number of its branches: conditions that are
    /// joined by OR.
    fn expression(&mut self, parts: &[&Part<'_>]) -> u64 {
        self.tokens += parts.len() as u64;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(parts.len() as u64 * TOKEN_BYTES);
        if self.remaining_bytes == 0 {
            return 0;
        }
        let mut conditions = Conditions::default();
        for condition in split_conditions(parts) {
            let bytes_before = self.work.bytes;
            let mut branches = 0;
            let mut cases = 0;
            let mut before: Option<&Part<'_>> = None;
            for (i, part) in condition.iter().enumerate() {
                let after = condition.get(i + 1);
                match part {
                    Part::Group(inside) => {
                        branches += self.group(inside, before.is_some_and(|before| before.is("exists")));
                    }
                    Part::Token(token) => {
                        self.add_bytes(token_bytes(token));
                        let is_text =
                            matches!(token, Token::Text(_)) && !before.is_some_and(|before| before.is_sign(b'.'));
                        // The name of a table or function, not of a column.
                        let qualifies =
                            after.is_some_and(|after| after.is_sign(b'.') || matches!(after, Part::Group(_)));
                        if !qualifies
                            && !is_text
                            && let Some(name) = token.name()
                        {
                            let size = self.scope.use_name(&name);
                            self.add_bytes(size.bytes);
                            self.levels_below = self.levels_below.max(size.levels);
                            if before.is_some_and(|before| before.is("in")) {
                                self.add_named_table(&name, &mut Vec::new());
                            }
                        }
                    }
                }
                if part.is_any(&["between", "in"]) {
                    // SQLite copies the operand before it.
                    self.add_bytes(self.work.bytes.saturating_sub(bytes_before));
                }
                cases += u64::from(part.is("case") && after.is_some_and(|after| !after.is("when")));
                before = Some(part);
            }
            let bytes = self.work.bytes.saturating_sub(bytes_before);
            // SQLite also copies the operand between CASE and WHEN.
            self.add_bytes(bytes.saturating_mul(cases));
            conditions.add(bytes, branches);
        }
        let ors = parts.iter().filter(|part| part.is("or")).count() as u64;
        if ors == 0 {
            self.add_bytes(conditions.copied_bytes());
        }
        conditions.branches.saturating_add(ors)
    }

    /// Measures the content of parentheses in an expression. Returns the number of its branches.
    fn group(&mut self, inside: &[Part<'_>], exists: bool) -> u64 {
        let inside: Vec<&Part<'_>> = inside.iter().collect();
        if !is_query(&inside) {
            return self.expression(&inside);
        }
        let query = self.query(&inside);
        if exists {
            self.scope.exists_tables = self.scope.exists_tables.saturating_add(query.joined_tables);
        }
        0
    }

    /// All names in a part of a text.
    fn names_in(&mut self, parts: &[&Part<'_>]) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for part in parts {
            self.remaining_bytes = self.remaining_bytes.saturating_sub(TOKEN_BYTES);
            match part.group() {
                _ if self.remaining_bytes == 0 => break,
                Some(inside) => names.extend(self.names_in(&inside)),
                None => names.extend(part.name()),
            }
        }
        names
    }
}

/// Splits the definitions of the WINDOW clause, with their names, from a SELECT. SQLite copies a definition to each
/// place that names it.
fn take_windows<'a, 'p>(parts: &[&'a Part<'p>]) -> (Vec<(String, &'a Part<'p>)>, Vec<&'a Part<'p>>) {
    let mut windows = Vec::new();
    let mut others: Vec<&Part<'_>> = Vec::new();
    for part in parts {
        match others.as_slice() {
            [.., name, word] if word.is("as") && matches!(part, Part::Group(_)) => {
                windows.push((name.name().unwrap_or_default(), *part));
            }
            _ => others.push(*part),
        }
    }
    (windows, others)
}

/// Conditions that are joined by AND. If one of them has branches, SQLite reads all others again for each branch.
#[derive(Default)]
struct Conditions {
    bytes: u64,
    branches: u64,
    /// Sum over the conditions: the bytes of each, times its own branches.
    own_branch_bytes: u64,
}

impl Conditions {
    fn add(&mut self, bytes: u64, branches: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.branches = self.branches.saturating_add(branches);
        self.own_branch_bytes = self.own_branch_bytes.saturating_add(bytes.saturating_mul(branches));
    }

    /// The bytes that SQLite reads again: for each branch, those of all conditions except the branch's own.
    fn copied_bytes(&self) -> u64 {
        self.bytes.saturating_mul(self.branches).saturating_sub(self.own_branch_bytes)
    }
}

/// The keys of `uses`, each after the names that it uses. In a cycle, any of them may be the first.
pub(super) fn dependency_order(uses: &BTreeMap<String, BTreeSet<String>>) -> Vec<&str> {
    let mut visited = BTreeSet::new();
    let mut finished = BTreeSet::new();
    let mut order = Vec::new();
    for first in uses.keys() {
        let mut pending = vec![first];
        while let Some(name) = pending.pop() {
            if visited.insert(name) {
                pending.push(name);
                let used = uses.get(name).into_iter().flatten().filter(|name| !visited.contains(name));
                pending.extend(used.filter(|name| uses.contains_key(*name)));
            } else if finished.insert(name) {
                order.push(name.as_str());
            }
        }
    }
    order
}

/// The bytes that a token counts.
fn token_bytes(token: &Token<'_>) -> u64 {
    let bytes = match token {
        Token::Word(text) => text.len(),
        Token::Quoted(text) | Token::Text(text) => text.len(),
        Token::Sign(_) => 1,
    };
    TOKEN_BYTES.max(bytes as u64)
}

/// The length of a text before its expansion.
fn unexpanded_bytes(parts: &[&Part<'_>]) -> u64 {
    let bytes = parts.iter().map(|part| match part {
        Part::Token(token) => token_bytes(token),
        Part::Group(inside) => unexpanded_bytes(&inside.iter().collect::<Vec<_>>()),
    });
    bytes.sum()
}
