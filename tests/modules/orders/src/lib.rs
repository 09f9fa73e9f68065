//! The module for tests of backfills. It takes over the table `orders`, if another module has filled one.

#![deny(unsafe_code)]

mod proto {
    telegraft_guest::include_proto!("orders.v1");
}

use proto::{Order, Orders, OrdersService, Progress};
use telegraft_guest::{Alarm, Backfill, Command, Failure, Migration, params};

/// The module for tests of backfills.
pub struct OrdersModule;

telegraft_guest::module!(OrdersModule {
    name: "orders",
    migrations: MIGRATIONS,
    services: [OrdersService],
    on_alarm: ring
});

const TOTALS: Backfill = Backfill::update("totals", "orders", "id", "total = 3 * quantity, visits = visits + 1");
const LINES: Backfill = Backfill::run("lines", "orders", "id", add_lines);

const MIGRATIONS: &[Migration] = &[
    Migration::new(&[
        "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, quantity INTEGER NOT NULL)",
        "CREATE TABLE rings (count INTEGER NOT NULL)",
        "INSERT INTO rings VALUES (0)",
    ]),
    Migration::new(&[
        "ALTER TABLE orders ADD COLUMN total INTEGER",
        "ALTER TABLE orders ADD COLUMN visits INTEGER NOT NULL DEFAULT 0",
        "CREATE TABLE lines (id INTEGER NOT NULL)",
    ])
    .backfills(&[TOTALS, LINES]),
];

fn add_lines(cx: &Command<'_>, batch: &str) -> Result<(), Failure> {
    for (id, quantity) in
        cx.query_as::<(i64, i64)>(&format!("SELECT id, quantity FROM orders WHERE {batch}"), params![])?
    {
        if quantity < 0 {
            return Err(Failure::internal(format!("order {id} has a negative quantity")));
        }
        cx.execute("INSERT INTO lines VALUES (?1)", params![id])?;
    }
    Ok(())
}

fn ring(cx: &Command<'_>, alarm: Alarm) -> Result<(), Failure> {
    if alarm.name != "ring" {
        return Err(Failure::internal(format!("{} is not an alarm of this module", alarm.name)));
    }
    cx.execute("UPDATE rings SET count = count + 1", params![])?;
    Ok(())
}

impl Orders for OrdersModule {
    fn place(cx: &Command<'_>, Order { id, quantity }: Order) -> Result<Progress, Failure> {
        let sql = "INSERT INTO orders (id, quantity, total) VALUES (?1, ?2, 3 * ?2)
                   ON CONFLICT DO UPDATE SET quantity = ?2, total = 3 * ?2";
        cx.execute(sql, params![id, quantity])?;
        cx.set_alarm("ring", cx.now_us(), &[]);
        let (alarms,) = cx.query_one("SELECT count FROM rings", params![])?;
        Ok(Progress { is_done: LINES.is_done(cx)?, alarms })
    }
}
