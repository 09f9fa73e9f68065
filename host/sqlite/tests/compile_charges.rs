//! Compares the charge for compiling a statement with the memory that SQLite uses for it. The charge must be at least
//! in proportion to the memory, however statements are nested. For statements as people and libraries write them, it
//! must not be much more than that of their text.

use std::sync::{Mutex, PoisonError};

use proptest::{collection::vec, prelude::*, test_runner::Config};
use rusqlite::{StatementStatus, ffi};
use telegraft_sqlite::{Database, SqlEnd, SqlLimits, Stamp, StoreError, Value};

const LIMITS: SqlLimits = SqlLimits {
    sql_steps: 1_000_000_000,
    rows: 1000,
    result_bytes: 1 << 20,
    value_bytes: 1 << 20,
    database_bytes: 1 << 30,
};

/// Maximum bytes of memory that SQLite may use in these tests.
const MEMORY_MAX: i64 = 1 << 30;

/// Bytes of memory that one step must pay for.
const MEMORY_PER_STEP: u64 = 4 << 10;

/// Bytes of memory that the smallest statement may use.
const MEMORY_FREE: u64 = 256 << 10;

/// Tests run one at a time, because SQLite counts memory for the whole process.
static TEST_LOCK: Mutex<()> = Mutex::new(());

struct World {
    database: Database,
    _folder: tempfile::TempDir,
}

impl World {
    /// Creates these tables and views, except refused ones.
    fn new<'s>(schema: impl IntoIterator<Item = &'s str>) -> World {
        let folder = tempfile::tempdir().unwrap();
        let mut database = Database::open_writer(&folder.path().join("machine.db")).unwrap();
        database.host().execute_batch("CREATE TABLE _telegraft_meta(id INTEGER PRIMARY KEY)").unwrap();
        database.begin().unwrap();
        database.effects().begin(i64::MAX);
        let mut world = World { database, _folder: folder };
        for sql in schema {
            world.run(sql).unwrap_or_else(|why| panic!("{why:?}: {sql}"));
        }
        world
    }

    /// Runs a statement. Returns the steps that the guest is charged.
    fn run(&mut self, sql: &str) -> Result<u64, StoreError> {
        self.database.enter_guest(&LIMITS, &Stamp { time_us: 1, entropy: (1, 2) });
        let params = (1..=9).filter(|i| sql.contains(&format!("?{i}")));
        let ran = self.database.query(sql, &params.map(|_| Value::Integer(1)).collect::<Vec<_>>());
        let steps = self.database.leave_guest().sql_steps;
        match ran {
            Ok(_) => Ok(steps),
            Err(SqlEnd::Guest(why)) => Err(why),
            Err(SqlEnd::Ended(end)) => panic!("{end:?}: {sql}"),
        }
    }

    /// Compiles and runs a statement, and undoes it. Returns the steps charged for the compilation, and the bytes of
    /// memory that SQLite used for it.
    fn compile(&mut self, sql: &str) -> Result<(u64, u64), StoreError> {
        let host = |world: &World, sql: &str| world.database.host().execute_batch(sql).unwrap();
        host(self, "SAVEPOINT _telegraft_entry");
        let charged = self.run(sql);
        host(self, "ROLLBACK TO _telegraft_entry");
        self.database.after_undo().unwrap();
        let charged = charged?;
        // SAFETY: these functions have no requirements.
        let used = unsafe { ffi::sqlite3_memory_used() };
        unsafe { ffi::sqlite3_memory_highwater(1) };
        let mut statement = self.database.host().prepare(sql).unwrap_or_else(|why| panic!("{why}: {sql}"));
        let highest = unsafe { ffi::sqlite3_memory_highwater(0) };
        for i in 1..=statement.parameter_count() {
            statement.raw_bind_parameter(i, 1).unwrap();
        }
        let mut rows = statement.raw_query();
        while rows.next().unwrap().is_some() {}
        drop(rows);
        let steps = statement.get_status(StatementStatus::VmStep);
        drop(statement);
        host(self, "ROLLBACK TO _telegraft_entry; RELEASE _telegraft_entry");
        Ok((charged.saturating_sub(steps.unsigned_abs().into()), (highest - used).unsigned_abs()))
    }
}

/// Writes SQL queries that depend on random bytes. Each reads from a source with the columns a, b and c, and returns
/// the same columns.
struct QueryGenerator<'d> {
    decisions: std::slice::Iter<'d, u8>,
}

impl QueryGenerator<'_> {
    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        let decision = self.decisions.next().copied().unwrap_or(0);
        from[usize::from(decision) % from.len()]
    }

    /// The name of a column in one of these tables.
    fn name(&mut self, tables: &[&str]) -> String {
        let column = self.pick(&["a", "b", "c", "\"a\"", "[B]", "`c`", "/* b */ a"]);
        match self.pick(tables) {
            "" => column.to_owned(),
            table => format!("{table}.{column}"),
        }
    }

    fn expression(&mut self, tables: &[&str], depth: u32) -> String {
        let one = self.name(tables);
        if depth == 0 {
            return one;
        }
        let other = self.expression(tables, depth - 1);
        match self.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14]) {
            0 => one,
            1 => format!("{one} + {other}"),
            2 => format!("coalesce({other}, {one}, {one})"),
            3 => format!("CASE WHEN {one} > 0 THEN {other} ELSE {one} END"),
            4 => format!("({one} IS DISTINCT FROM {other})"),
            5 => format!("likely({other})"),
            6 => format!("{one} || 'some text' || {other}"),
            7 => format!("({other} COLLATE nocase IN ({one}, 1, {other}))"),
            8 => format!("({one} BETWEEN {other} AND {one})"),
            9 => format!("(SELECT max({one}) FROM t AS i WHERE i.a = {other})"),
            10 => format!("(SELECT {one} AS k FROM t AS i WHERE k + k > {other})"),
            11 => format!("-({other})"),
            12 => format!("CASE {other} WHEN {one} THEN {one} END"),
            13 => format!("(({one} = 1 OR {other}) AND ({other} OR {one} = 2))"),
            _ => format!("CAST({other} AS TEXT)"),
        }
    }

    /// A SQL query that reads from `source`.
    fn query(&mut self, source: &str) -> String {
        let mut tables = vec!["s"];
        let mut from = format!("{source} AS s");
        let short = if source.len() < 20 { source } else { "t" };
        match self.pick(&[0, 0, 0, 1, 2, 3, 4]) {
            0 => (),
            1 => from += " JOIN t AS o ON o.a = s.a",
            2 => from += &format!(", {short} AS o"),
            3 => from += &format!(" LEFT JOIN {short} AS o USING (a)"),
            _ => from += " NATURAL JOIN g AS o",
        }
        if from.len() > source.len() + 5 {
            tables.push("o");
        }
        let mut select = format!("SELECT {}", self.pick(&["", "", "", "DISTINCT ", "ALL "]));
        let window = self.pick(&[false, false, false, true]);
        for column in ["a", "b", "c"] {
            let depth = self.pick(&[0, 1, 2, 3]);
            let expression = self.expression(&tables, depth);
            let alias = self.pick(&[" AS ", " AS ", " "]);
            let end = if column == "c" { "" } else { ", " };
            let over = if window && column == "b" { "sum(1) OVER w + " } else { "" };
            select += &format!("{over}{expression}{alias}{column}{end}");
        }
        select += &format!(" FROM {from}");
        let condition = self.expression(&tables, 2);
        match self.pick(&[0, 0, 1, 2, 3, 4]) {
            0 => (),
            1 => select += &format!(" WHERE {condition} > 0"),
            2 => {
                select +=
                    &format!(" WHERE EXISTS (SELECT 1 FROM t WHERE {condition}) OR s.a IN (SELECT b FROM {short})")
            }
            3 => select += " WHERE (s.a = 1 OR s.b = 2) AND s.c > s.a",
            _ => select += &format!(" WHERE s.a IS NOT DISTINCT FROM {condition}"),
        }
        if window {
            let by = self.expression(&tables, 2);
            select += &format!(" WINDOW w AS (PARTITION BY {by} ORDER BY s.c)");
        } else {
            select += self.pick(&["", "", " GROUP BY 1, 2, 3", " GROUP BY s.a HAVING s.b > 0"]);
        }
        match self.pick(&[0, 0, 0, 1, 2, 3]) {
            0 => (),
            1 => select += &format!(" UNION ALL SELECT a, b, c FROM {short}"),
            2 => select += " UNION ALL SELECT * FROM g",
            _ => select += &format!(" EXCEPT SELECT c, b, a FROM {short}"),
        }
        select + self.pick(&["", "", " ORDER BY 1, 2", " ORDER BY 3, 3 LIMIT 10"])
    }

    /// Definitions, and a statement, in which SQL queries are nested and used several times.
    fn statement(&mut self, levels: usize) -> (Vec<String>, String) {
        let decisions = self.decisions.clone();
        let mut query = |source: &str| {
            self.decisions = decisions.clone();
            self.query(source)
        };
        match levels % 3 {
            0 => {
                let views = (1..levels).map(|i| format!("CREATE VIEW v{i} AS {}", query(&before("v", i)))).collect();
                (views, query(&before("v", levels)))
            }
            1 => {
                let ctes: Vec<String> =
                    (1..=levels).map(|i| format!("w{i}(a, b, c) AS ({})", query(&before("w", i)))).collect();
                (Vec::new(), format!("WITH {} SELECT a, b, c FROM w{levels}", ctes.join(", ")))
            }
            _ => (Vec::new(), (1..levels).fold(query("t"), |inner, _| query(&format!("({inner})")))),
        }
    }
}

fn before(name: &str, i: usize) -> String {
    if i == 1 { "t".to_owned() } else { format!("{name}{}", i - 1) }
}

const TABLES: [&str; 2] = [
    "CREATE TABLE t (a INTEGER PRIMARY KEY, b, c UNIQUE)",
    "CREATE TABLE g (a, b AS (a || a || 'b'), c AS (b || a || b))",
];

proptest! {
    #![proptest_config(Config { cases: 300, failure_persistence: None, ..Config::default() })]

    #[test]
    fn memory_for_compiling_is_paid_for(decisions in vec(any::<u8>(), 0..60), levels in 1..24_usize) {
        let _alone = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        // SAFETY: the function has no requirements.
        unsafe { ffi::sqlite3_hard_heap_limit64(MEMORY_MAX) };
        let (views, sql) = QueryGenerator { decisions: decisions.iter() }.statement(levels);
        let mut world = World::new(TABLES);
        let refused = views.iter().any(|view| world.run(view).is_err());
        if !refused && let Ok((steps, memory)) = world.compile(&sql) {
            let paid = MEMORY_FREE + steps * MEMORY_PER_STEP;
            prop_assert!(memory <= paid, "{memory} bytes for {steps} steps: {views:?} {sql}");
        }
    }
}

/// The schema of a shop, as people and libraries write it.
const SHOP: &[&str] = &[
    "CREATE TABLE customers (id INTEGER PRIMARY KEY, email TEXT NOT NULL UNIQUE COLLATE NOCASE, name TEXT NOT NULL, \
     country TEXT NOT NULL DEFAULT 'DE', created_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, deleted_at TEXT)",
    "CREATE TABLE categories (id INTEGER PRIMARY KEY, parent_id INTEGER REFERENCES categories (id), name TEXT NOT NULL)",
    "CREATE TABLE products (id INTEGER PRIMARY KEY, category_id INTEGER NOT NULL REFERENCES categories (id), \
     sku TEXT NOT NULL UNIQUE, title TEXT NOT NULL, price INTEGER NOT NULL CHECK (price >= 0), tax INTEGER NOT NULL, \
     gross INTEGER GENERATED ALWAYS AS (price + price * tax / 100) VIRTUAL, data TEXT)",
    "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer_id INTEGER NOT NULL REFERENCES customers (id) ON DELETE CASCADE, \
     status TEXT NOT NULL DEFAULT 'new', placed_at TEXT NOT NULL, shipped_at TEXT, total INTEGER NOT NULL DEFAULT 0)",
    "CREATE TABLE items (order_id INTEGER NOT NULL REFERENCES orders (id) ON DELETE CASCADE, \
     product_id INTEGER NOT NULL REFERENCES products (id), quantity INTEGER NOT NULL, price INTEGER NOT NULL, \
     PRIMARY KEY (order_id, product_id)) WITHOUT ROWID",
    "CREATE TABLE payments (id INTEGER PRIMARY KEY, order_id INTEGER NOT NULL REFERENCES orders (id), amount INTEGER NOT NULL, \
     method TEXT NOT NULL, paid_at TEXT NOT NULL)",
    "CREATE TABLE audit (id INTEGER PRIMARY KEY, what TEXT, at TEXT DEFAULT CURRENT_TIMESTAMP)",
    "CREATE INDEX orders_by_customer ON orders (customer_id, placed_at DESC)",
    "CREATE INDEX orders_open ON orders (placed_at) WHERE status = 'new'",
    "CREATE INDEX items_by_product ON items (product_id)",
    "CREATE INDEX payments_by_order ON payments (order_id)",
    "CREATE TRIGGER items_total AFTER INSERT ON items BEGIN \
     UPDATE orders SET total = total + new.quantity * new.price WHERE id = new.order_id; END",
    "CREATE TRIGGER orders_audit AFTER UPDATE OF status ON orders WHEN old.status <> new.status BEGIN \
     INSERT INTO audit (what) VALUES ('order ' || new.id || ' is ' || new.status); END",
    "CREATE VIEW active AS SELECT * FROM customers WHERE deleted_at IS NULL",
    "CREATE VIEW revenue AS SELECT o.id AS order_id, o.customer_id, date(o.placed_at) AS day, \
     sum(i.quantity * i.price) AS net, sum(i.quantity * i.price * (100 + p.tax) / 100) AS gross, count(*) AS lines \
     FROM orders o JOIN items i ON i.order_id = o.id JOIN products p ON p.id = i.product_id \
     WHERE o.status <> 'canceled' GROUP BY o.id",
    "CREATE VIEW feed AS SELECT 'order' AS kind, id, placed_at AS at, customer_id FROM orders \
     UNION ALL SELECT 'payment', p.id, p.paid_at, o.customer_id FROM payments p JOIN orders o ON o.id = p.order_id",
];

const ORDINARY: &[&str] = &[
    "SELECT 1",
    "SELECT * FROM customers WHERE id = ?1",
    "SELECT count(*) FROM active",
    "SELECT name FROM active WHERE country = ?1 ORDER BY name LIMIT 20 OFFSET 40",
    "INSERT INTO customers (email, name) VALUES (?1, ?2) RETURNING id, created_at",
    "INSERT INTO customers (id, email, name) VALUES (?1, ?2, ?3) ON CONFLICT (email) DO UPDATE SET name = excluded.name, \
     deleted_at = NULL WHERE excluded.name <> customers.name RETURNING id",
    "INSERT OR IGNORE INTO categories (id, parent_id, name) VALUES (1, NULL, 'Books'), (2, 1, 'Novels'), (3, 1, 'Poems')",
    "UPDATE products SET price = price * 11 / 10 WHERE category_id IN (SELECT id FROM categories WHERE parent_id = ?1)",
    "UPDATE orders SET status = 'shipped', shipped_at = datetime('now') WHERE id = ?1 AND status = 'paid' RETURNING *",
    "UPDATE orders SET total = s.net FROM (SELECT order_id, sum(quantity * price) AS net FROM items GROUP BY order_id) AS s \
     WHERE s.order_id = orders.id AND orders.total <> s.net",
    "DELETE FROM customers WHERE deleted_at < ?1 AND NOT EXISTS (SELECT 1 FROM orders WHERE customer_id = customers.id)",
    "DELETE FROM orders WHERE id = ?1",
    "INSERT INTO items (order_id, product_id, quantity, price) SELECT ?1, id, ?2, price FROM products WHERE sku = ?3",
    "SELECT o.id, o.placed_at, c.name, p.title, i.quantity, g.name AS category FROM orders o \
     JOIN customers c ON c.id = o.customer_id JOIN items i ON i.order_id = o.id JOIN products p ON p.id = i.product_id \
     LEFT JOIN categories g ON g.id = p.category_id WHERE o.status = ?1 AND c.country = ?2 ORDER BY o.placed_at DESC LIMIT 50",
    "SELECT \"orders\".\"id\" AS \"orders_id\", \"orders\".\"status\" AS \"orders_status\", \"orders\".\"total\" AS \
     \"orders_total\", \"customers_1\".\"id\" AS \"customers_1_id\", \"customers_1\".\"email\" AS \"customers_1_email\" \
     FROM \"orders\" LEFT OUTER JOIN \"customers\" AS \"customers_1\" ON \"customers_1\".\"id\" = \"orders\".\"customer_id\" \
     WHERE \"orders\".\"status\" IN (?1, ?2, ?3) ORDER BY \"orders\".\"id\" ASC LIMIT ?4 OFFSET ?5",
    "SELECT \"t0\".\"id\", \"t0\".\"name\", (SELECT COUNT(*) FROM (SELECT \"t1\".\"id\" FROM \"orders\" AS \"t1\" WHERE \
     (\"t0\".\"id\" = \"t1\".\"customer_id\" AND \"t1\".\"id\" IS NOT NULL)) AS \"_count\") AS \"orders\" FROM \"customers\" AS \
     \"t0\" WHERE 1=1 ORDER BY \"t0\".\"id\" ASC",
    "SELECT c.id, c.name, (SELECT max(placed_at) FROM orders WHERE customer_id = c.id) AS last_order, \
     (SELECT json_group_array(json_object('id', o.id, 'total', o.total)) FROM orders o WHERE o.customer_id = c.id) AS orders \
     FROM customers c WHERE last_order > ?1 ORDER BY last_order DESC",
    "WITH RECURSIVE tree (id, name, depth, path) AS (SELECT id, name, 0, name FROM categories WHERE parent_id IS NULL \
     UNION ALL SELECT c.id, c.name, t.depth + 1, t.path || ' / ' || c.name FROM categories c JOIN tree t ON c.parent_id = t.id) \
     SELECT id, path, depth FROM tree ORDER BY path",
    "WITH RECURSIVE days (day) AS (SELECT date(?1) UNION ALL SELECT date(day, '+1 day') FROM days WHERE day < date(?2)) \
     SELECT day, coalesce(sum(net), 0) AS net FROM days LEFT JOIN revenue USING (day) GROUP BY day",
    "SELECT id, CASE WHEN total < 1000 THEN 'small' WHEN total < 10000 THEN 'medium' WHEN total < 100000 THEN 'large' \
     WHEN total < 1000000 THEN 'huge' ELSE 'unbelievable' END AS size, CASE status WHEN 'new' THEN 1 WHEN 'paid' THEN 2 \
     WHEN 'shipped' THEN 3 WHEN 'returned' THEN 4 WHEN 'canceled' THEN 5 ELSE 6 END AS rank FROM orders ORDER BY rank, size, id",
    "SELECT customer_id, day, net, sum(net) OVER w AS running, avg(net) OVER w AS average, row_number() OVER w AS n \
     FROM revenue WINDOW w AS (PARTITION BY customer_id ORDER BY day, order_id) ORDER BY customer_id, n",
    "SELECT * FROM (SELECT o.*, row_number() OVER (PARTITION BY customer_id ORDER BY placed_at DESC) AS n FROM orders o) \
     WHERE n <= 3",
    "SELECT kind, id, at FROM feed WHERE customer_id = ?1 AND at < ?2 ORDER BY at DESC LIMIT 30",
    "SELECT c.name, f.kind, count(*) AS n FROM feed f JOIN active c ON c.id = f.customer_id GROUP BY c.id, f.kind HAVING n > 1",
    "SELECT p.id, p.title, p.gross, p.gross - p.price AS tax FROM products p WHERE p.gross BETWEEN ?1 AND ?2 ORDER BY p.gross",
    "SELECT p.id, json_extract(p.data, '$.color') AS color, t.value AS tag FROM products p, json_each(p.data, '$.tags') t \
     WHERE color = ?1",
    "SELECT id FROM orders WHERE (customer_id = 1 AND status = 'new') OR (customer_id = 2 AND status = 'paid') OR \
     (customer_id = 3 AND status = 'new') OR (customer_id = 4 AND status = 'paid') OR (customer_id = 5 AND status = 'new')",
    "SELECT id FROM orders WHERE (placed_at, id) < (?1, ?2) ORDER BY placed_at DESC, id DESC LIMIT 20",
    "SELECT a.id, b.id FROM orders a JOIN orders b ON a.customer_id = b.customer_id AND a.id < b.id AND \
     abs(julianday(a.placed_at) - julianday(b.placed_at)) < 1 WHERE a.status IS NOT DISTINCT FROM b.status",
    "SELECT email FROM customers EXCEPT SELECT email FROM active UNION SELECT email FROM customers WHERE country = 'FR' ORDER BY 1",
    "SELECT strftime('%Y-%m', placed_at) AS month, status, count(*) AS n, sum(total) AS total, avg(total) AS average, \
     min(total) AS smallest, max(total) AS largest, sum(total) FILTER (WHERE shipped_at IS NULL) AS open FROM orders \
     WHERE placed_at >= ?1 GROUP BY month, status HAVING n > 10 ORDER BY month DESC, total DESC",
    "WITH big AS (SELECT customer_id, sum(net) AS net FROM revenue GROUP BY customer_id HAVING sum(net) > ?1) \
     UPDATE customers SET name = name || ' *' WHERE id IN (SELECT customer_id FROM big)",
    "REPLACE INTO payments (id, order_id, amount, method, paid_at) SELECT 1, id, total, 'card', placed_at FROM orders",
    // Six CTEs, each using the previous ones.
    "WITH sales AS (SELECT o.customer_id, o.id AS order_id, date(o.placed_at, 'start of month') AS month, \
     sum(i.quantity * i.price) AS net FROM orders o JOIN items i ON i.order_id = o.id WHERE o.placed_at >= ?1 GROUP BY o.id), \
     paid AS (SELECT order_id, sum(amount) AS amount, max(paid_at) AS paid_at FROM payments GROUP BY order_id), \
     open AS (SELECT s.customer_id, s.month, s.net, coalesce(p.amount, 0) AS paid, s.net - coalesce(p.amount, 0) AS due \
     FROM sales s LEFT JOIN paid p USING (order_id)), \
     monthly AS (SELECT customer_id, month, count(*) AS orders, sum(net) AS net, sum(paid) AS paid, sum(due) AS due, \
     CASE WHEN sum(net) > 0 THEN 100.0 * sum(due) / sum(net) ELSE 0 END AS share FROM open GROUP BY customer_id, month), \
     ranked AS (SELECT *, rank() OVER (PARTITION BY month ORDER BY net DESC) AS place, net - lag(net) OVER \
     (PARTITION BY customer_id ORDER BY month) AS growth FROM monthly), \
     top AS (SELECT * FROM ranked WHERE place <= 10) \
     SELECT c.name, c.country, t.month, t.orders, t.net, t.paid, t.due, round(t.share, 1) AS share, t.place, t.growth, \
     CASE WHEN t.growth > 0 THEN 'up' WHEN t.growth < 0 THEN 'down' ELSE 'same' END AS trend \
     FROM top t JOIN customers c ON c.id = t.customer_id ORDER BY t.month DESC, t.place",
    // Expressions of expressions without grouping.
    "SELECT id, net, tax, net + tax AS gross, CASE WHEN net + tax > 10000 THEN 0 ELSE 490 END AS shipping FROM \
     (SELECT id, net, net * rate / 100 AS tax FROM (SELECT id, total - coalesce(discount, 0) AS net, rate FROM \
     (SELECT id, total, CASE WHEN total > 5000 THEN total / 20 END AS discount, 19 AS rate FROM orders))) WHERE gross > ?1",
];

/// Wide statements: 50 columns, 200 rows, 100 conditions, 1000 numbers.
fn wide() -> Vec<String> {
    let list = |n: usize, one: &dyn Fn(usize) -> String, by: &str| (0..n).map(one).collect::<Vec<_>>().join(by);
    vec![
        format!("SELECT {} FROM orders", list(50, &|i| format!("sum(total * {i}) AS sum_{i}"), ", ")),
        format!(
            "INSERT INTO audit (id, what, at) VALUES {}",
            list(200, &|i| format!("({i}, 'seen', date('now'))"), ", ")
        ),
        format!(
            "SELECT id FROM orders WHERE {}",
            list(100, &|i| format!("(customer_id = {i} AND total = {i})"), " OR ")
        ),
        format!("SELECT id FROM orders WHERE id IN ({})", list(1000, &|i| i.to_string(), ", ")),
        format!("SELECT id FROM orders WHERE status = 'new' AND ({})", list(100, &|i| format!("id = {i}"), " OR ")),
    ]
}

#[test]
fn ordinary_statements_are_charged_little_more_than_their_text() {
    let _alone = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut world = World::new(SHOP.iter().copied());
    let wide = wide();
    let mut expensive = String::new();
    for sql in ORDINARY.iter().copied().chain(wide.iter().map(String::as_str)) {
        let text = sql.len() as u64 / 8;
        match world.compile(sql) {
            Ok((steps, _)) if steps <= 4 * text + 100 => (),
            Ok((steps, _)) => expensive += &format!("{steps} steps, and {text} for its text: {sql:.200}\n"),
            Err(why) => expensive += &format!("{why:?}: {sql:.200}\n"),
        }
    }
    assert!(expensive.is_empty(), "\n{expensive}");
}

/// SQLite copies operands and conditions that a text contains only once.
#[test]
fn operands_and_conditions_that_are_copied_are_paid_for() {
    let _alone = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut world = World::new(TABLES);
    let list = vec!["1"; 2000].join(",");
    let or = vec!["a = 1 OR c = 2"; 100].join(" OR ");
    let mut paid_for = 0;
    for levels in [1, 5, 20, 100, 400] {
        let chain = |open: &str, close: &str| {
            format!("SELECT {}a IN ({list}) {} FROM t", open.repeat(levels), close.repeat(levels))
        };
        for sql in [
            chain("", "BETWEEN 1 AND 2 "),
            chain("", "BETWEEN 1 OR 1 AND 2 "),
            chain("CASE ", "WHEN 1 THEN 2 END "),
            chain("CASE ", "WHEN 1 AND 1 THEN 2 END "),
            chain("(", ", 1) IN (SELECT 1, 2)"),
            format!("SELECT a FROM t WHERE {}", vec![format!("({or})"); levels.min(8)].join(" AND ")),
        ] {
            match world.compile(&sql) {
                Ok((steps, memory)) => {
                    paid_for += 1;
                    assert!(
                        memory <= MEMORY_FREE + steps * MEMORY_PER_STEP,
                        "{memory} bytes, {steps} steps: {sql:.99}"
                    );
                }
                Err(StoreError::Denied(_) | StoreError::Invalid(_)) => (),
                Err(why) => panic!("{why:?}: {sql:.99}"),
            }
        }
    }
    assert!(paid_for >= 10, "{paid_for}");
}

/// SQLite finds the columns of a view when it is first used, and counts that like planning.
#[test]
fn planning_costs_the_same_whatever_is_known_of_a_view() {
    let _alone = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let columns: Vec<String> = (0..1500).map(|i| format!("a AS x{}", i / 5)).collect();
    let view = format!("CREATE VIEW w AS SELECT {} FROM t", columns.join(", "));
    let mut world = World::new(TABLES.into_iter().chain([&*view]));
    let planned = ["x.c = y.c"; 60].join(" AND ");
    for sql in ["SELECT 1 FROM w", &format!("SELECT 1 FROM w, t x, t y WHERE {planned} AND x.a = y.a AND x.c = y.a")] {
        // After a change of the schema, SQLite has to find them again.
        world.run("CREATE TABLE other (a)").unwrap();
        let first = world.run(&format!("{sql} -- 1")).unwrap();
        let second = world.run(&format!("{sql} -- 2")).unwrap();
        assert_eq!(first, second, "{sql:.99}");
        world.run("DROP TABLE other").unwrap();
    }
}

/// The cost is computed before SQLite sees the text, so computing it must also take time in proportion to the text.
#[test]
fn definitions_of_windows_in_each_other_are_gone_through_once() {
    let _alone = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut world = World::new(TABLES);
    let nested = |open: &str, close: &str, levels| format!("SELECT {}1{}", open.repeat(levels), close.repeat(levels));
    let valid = |levels| nested("(SELECT 1 FROM t WINDOW w AS (ORDER BY ", "))", levels);
    assert!(world.run(&valid(8)).is_ok());
    // If each level took twice the time of the inner one, these calls would not return.
    let _ = world.run(&valid(60));
    assert!(world.run(&nested("1 a AS (SELECT ", ") b", 60)).is_err());
}

/// SQLite calls the authorizer once for each name in a statement, however often it compiles a view.
#[test]
fn a_statement_is_as_complex_whatever_is_known_of_a_view() {
    let _alone = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let columns: Vec<String> = (0..1500).map(|i| format!("a AS x{}", i / 5)).collect();
    let view = format!("CREATE VIEW w AS SELECT {} FROM t", columns.join(", "));
    let mut world = World::new(TABLES.into_iter().chain([&*view]));
    world.run("CREATE TABLE other (a)").unwrap();
    let sum = ["t.a"; 600].join(" + ");
    let sql = format!("SELECT {sum}, {sum}, {sum}, {sum} FROM w, t LIMIT 0");
    let first = world.run(&format!("{sql} -- 1"));
    let second = world.run(&format!("{sql} -- 2"));
    assert_eq!(first, second);
    assert!(first.is_ok(), "{first:?}");
}
