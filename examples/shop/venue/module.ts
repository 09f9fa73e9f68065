// A venue: its seats, and the orders for them. Each venue is a machine of its own.
//
// An order goes from HELD through REDEEMING and CHARGING to PAID. Each step is a write that makes the next call, and
// whose result is the next write; the last one is the provider's webhook. Until it is paid, an order can fail, at the
// latest by its alarm. Then `fail` undoes all that the order may have done elsewhere, and what comes later is ignored.

import { Failure, Module, byteLength, secret } from "./telegraft/index.js";
import type { Alarm, CallResult, Context, Fields, HttpRequest, HttpResult, Store } from "./telegraft/index.js";
import { OrderState, SeatState } from "./telegraft/messages.js";
import type { BuyRequest, HoldRequest, Order, RouteRequest } from "./telegraft/messages.js";

const SEATS = [..."ABCDEF"].flatMap((row) => Array.from({ length: 10 }, (_, at) => `${row}${at + 1}`));

/** A customer earns a point for this much money. */
const CENTS_PER_POINT = 20n;

/** The pause before a refund, an award or a cancellation that has failed is sent again. */
const RETRY_US = 60_000_000n;

interface OrderRow {
  id: string;
  customer: string;
  seat: string;
  state: Exclude<keyof typeof OrderState, "UNSPECIFIED">;
  cents: bigint;
  points: bigint;
  guest: string;
  deadline_us: bigint;
  reason: string;
}

/** What the payment needs from `buy` later. */
interface Payment {
  id: string;
  card: string;
}

function schema1(store: Store) {
  store.execute(`CREATE TABLE orders (
    id TEXT PRIMARY KEY, customer TEXT NOT NULL, seat TEXT NOT NULL, state TEXT NOT NULL, cents INTEGER NOT NULL,
    points INTEGER NOT NULL, guest TEXT NOT NULL, deadline_us INTEGER NOT NULL, reason TEXT NOT NULL
  ) STRICT, WITHOUT ROWID`);
  store.execute("CREATE UNIQUE INDEX taken_seats ON orders (seat) WHERE state != 'FAILED'");
  store.execute("CREATE INDEX orders_by_customer ON orders (customer, id)");
}

// What customers call.

function hold(store: Store, context: Context, { seat }: HoldRequest) {
  const customer = customerOf(context);
  if (!SEATS.includes(seat)) {
    throw new Failure("NOT_FOUND", "there is no such seat");
  }
  const earlier = store.first<OrderRow>("SELECT * FROM orders WHERE customer = ? AND state = 'HELD'", customer);
  if (earlier) {
    fail(store, earlier, "another seat was chosen");
  }
  if (seatState(store, seat) !== SeatState.FREE) {
    throw new Failure("ALREADY_EXISTS", `seat ${seat} is taken`);
  }
  const id = context.ids().next().value;
  const cents = numberSetting(store, "price_cents");
  store.execute("INSERT INTO orders VALUES (?, ?, ?, 'HELD', ?, 0, '', 0, '')", id, customer, seat, cents);
  setDeadline(store, context, id, "hold_seconds");
  return message(load(store, id));
}

function buy(store: Store, context: Context, { orderId: id, guest, card, points }: BuyRequest) {
  const customer = customerOf(context);
  const order = store.first<OrderRow>("SELECT * FROM orders WHERE id = ? AND customer = ?", id, customer);
  if (!order) {
    throw new Failure("NOT_FOUND", "there is no such order");
  }
  // An alarm can be late, so the state alone does not tell.
  if (order.state !== "HELD" || context.timeUs >= order.deadline_us) {
    throw new Failure("FAILED_PRECONDITION", "the hold has ended");
  }
  if ([guest, card].some((text) => text.trim() === "" || byteLength(text) > 100)) {
    throw new Failure("INVALID_ARGUMENT", "the name and the card must have 1 to 100 bytes");
  }
  if (points >= order.cents) {
    throw new Failure("INVALID_ARGUMENT", "points can pay only a part of the price");
  }
  store.execute("UPDATE orders SET state = 'REDEEMING', guest = ?, points = ? WHERE id = ?", guest, points, id);
  // The payment has its own time, however little is left of the hold.
  setDeadline(store, context, id, "payment_seconds");
  if (points > 0) {
    module.call(store, "loyalty", "Loyalty/Redeem", { orderId: id, customer, points }, "redeemed", { id, card });
  } else {
    charge(store, load(store, id), card);
  }
  return message(load(store, id));
}

function getVenue(store: Store, context: Context) {
  const own = "SELECT * FROM orders WHERE customer = ? ORDER BY id DESC LIMIT 100";
  return {
    priceCents: numberSetting(store, "price_cents"),
    seats: SEATS.map((id) => ({ id, state: seatState(store, id) })),
    orders: store.query<OrderRow>(own, customerOf(context)).map(message),
  };
}

// The steps of a payment.

function redeemed(store: Store, _context: Context, { id, card }: Payment, { error }: CallResult<"Loyalty/Redeem">) {
  const order = load(store, id);
  if (order.state !== "REDEEMING") {
    return;
  }
  if (error?.code === "FAILED_PRECONDITION") {
    fail(store, order, "there are not enough points");
  } else if (error) {
    console.error(`the points of order ${id} were not redeemed: ${error.message}`);
    fail(store, order, "points cannot be used now");
  } else {
    charge(store, order, card);
  }
}

/** All attempts have one Idempotency-Key, so the provider charges once. */
function charge(store: Store, { id, cents, points }: OrderRow, card: string) {
  store.execute("UPDATE orders SET state = 'CHARGING' WHERE id = ?", id);
  const account = setting(store, "account", /^[a-z]+$/);
  const request = toProvider(store, "/charges", { account, order: id, card, cents: cents - points });
  module.http(store, { ...request, retry: { attempts: 4, firstPauseMs: 500 } }, "charged", id);
}

function charged(store: Store, _context: Context, id: string, { response, error }: HttpResult) {
  const order = load(store, id);
  if (order.state !== "CHARGING" || response?.ok) {
    return;
  }
  if (response?.status === 402) {
    fail(store, order, "the card was declined", { mayBeCharged: false });
  } else {
    // Another status does not rule out that an earlier attempt has charged the card.
    console.error(`the charge of order ${id} failed: ${error?.message ?? `status ${response?.status}`}`);
    fail(store, order, "the payment did not go through", { mayBeCharged: error?.mayHaveArrived ?? true });
  }
}

/** It may come before the response to the charge. If the order has failed, its cancellation is on the way. */
function confirm(store: Store, _context: Context, { body }: RouteRequest) {
  const { order: id } = JSON.parse(new TextDecoder().decode(body)) as { order: string };
  if (store.first("SELECT 1 FROM orders WHERE id = ? AND state = 'CHARGING'", id)) {
    store.execute("UPDATE orders SET state = 'PAID' WHERE id = ?", id);
    store.cancelAlarm(`expire/${id}`);
    settlePoints(store, load(store, id));
  }
  return { status: 204 };
}

function expire(store: Store, order: OrderRow) {
  fail(store, order, order.state === "HELD" ? "the hold expired" : "the payment took too long");
}

/** Frees the seat, and gives back the points and the money that may have been taken. */
function fail(store: Store, order: OrderRow, reason: string, { mayBeCharged = order.state === "CHARGING" } = {}) {
  store.execute("UPDATE orders SET state = 'FAILED', reason = ? WHERE id = ?", reason, order.id);
  store.cancelAlarm(`expire/${order.id}`);
  if (order.points > 0n) {
    settlePoints(store, load(store, order.id));
  }
  if (mayBeCharged) {
    cancelCharge(store, order);
  }
}

// What an order owes when it has ended. These calls can be repeated, and are until they succeed.

function settlePoints(store: Store, { id, state, customer, cents, points }: OrderRow) {
  if (state === "PAID") {
    const earned = (cents - points) / CENTS_PER_POINT;
    module.call(store, "loyalty", "Loyalty/Award", { orderId: id, customer, points: earned }, "pointsSettled", id);
  } else {
    // Calls arrive in their order, so this cannot overtake a Redeem that is still on its way.
    module.call(store, "loyalty", "Loyalty/Refund", { orderId: id }, "pointsSettled", id);
  }
}

function pointsSettled(store: Store, context: Context, id: string, { error }: CallResult<"Award" | "Refund">) {
  if (error) {
    retryLater(store, context, "settlePoints", id, error.message);
  }
}

/** HTTP calls have no order. So the provider refunds the charge if it has it, and otherwise refuses it later. */
function cancelCharge(store: Store, { id }: OrderRow) {
  module.http(store, toProvider(store, "/cancellations", { order: id }), "chargeCanceled", id);
}

function chargeCanceled(store: Store, context: Context, id: string, { response, error }: HttpResult) {
  if (!response?.ok) {
    retryLater(store, context, "cancelCharge", id, error?.message ?? `status ${response?.status}`);
  }
}

// Alarms. The name of each is a task and an order's id.

const TASKS = { expire, settlePoints, cancelCharge };

function onAlarm(store: Store, _context: Context, { name }: Alarm) {
  const [task, id] = name.split("/");
  TASKS[task as keyof typeof TASKS](store, load(store, id));
}

function setDeadline(store: Store, context: Context, id: string, seconds: "hold_seconds" | "payment_seconds") {
  const deadlineUs = context.timeUs + numberSetting(store, seconds) * 1_000_000n;
  store.execute("UPDATE orders SET deadline_us = ? WHERE id = ?", deadlineUs, id);
  store.setAlarm(`expire/${id}`, deadlineUs);
}

function retryLater(store: Store, context: Context, task: keyof typeof TASKS, id: string, why: string) {
  console.error(`${task} of order ${id} failed, and is tried again in a minute: ${why}`);
  store.setAlarm(`${task}/${id}`, context.timeUs + RETRY_US);
}

// Callers, settings and messages.

function customerOf(context: Context) {
  context.requireRole("customer");
  return context.caller().principal;
}

function setting(store: Store, name: string, form: RegExp) {
  const value = store.setting(name) ?? "";
  if (!form.test(value)) {
    throw new Failure("FAILED_PRECONDITION", `the venue's setting ${name} is missing or invalid`);
  }
  return value;
}

function numberSetting(store: Store, name: string) {
  return BigInt(setting(store, name, /^[1-9]\d{0,8}$/));
}

/** The host fills in the key. This module never sees it. */
function toProvider(store: Store, path: string, json: object): HttpRequest {
  const url = setting(store, "provider_url", /^https?:\/\/\S*[^\s/]$/) + path;
  return { url, json, headers: { authorization: secret("provider-key", "Bearer ") }, timeoutMs: 10_000 };
}

function load(store: Store, id: string) {
  return store.first<OrderRow>("SELECT * FROM orders WHERE id = ?", id)!;
}

function seatState(store: Store, seat: string) {
  const order = store.first<OrderRow>("SELECT * FROM orders WHERE seat = ? AND state != 'FAILED'", seat);
  return !order ? SeatState.FREE : order.state === "PAID" ? SeatState.SOLD : SeatState.HELD;
}

function message({ id, seat, state, cents, points, guest, deadline_us, reason }: OrderRow): Fields<Order> {
  return { id, seat, state: OrderState[state], cents, points, guest, deadlineUs: deadline_us, reason };
}

const module = new Module({
  migrations: [schema1],
  commands: { hold, buy, confirm },
  queries: { getVenue },
  handlers: { redeemed, charged, pointsSettled, chargeCanceled },
  onAlarm,
});
export default module;
