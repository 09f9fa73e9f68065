// The shop's page. It calls the cluster itself, and shows only what its live reads tell it.

import { Code, ConnectError, createClient } from "@connectrpc/connect";

import { connectPage } from "./generated/client/index.js";
import { Loyalty } from "./generated/loyalty_pb.js";
import { OrderState, SeatState, Venue, type GetVenueReply, type Order, type Seat } from "./generated/venue_pb.js";

const byId = <E = HTMLElement>(id: string) => document.getElementById(id) as E;
const valueOf = (id: string) => byId<HTMLInputElement>(id).value;
const money = (cents: number) => (cents / 100).toLocaleString("en", { style: "currency", currency: "USD" });

/** Fills a menu, and returns the choice that the page's address has. */
function choice(id: string, names: string[]) {
  const chosen = names.find((name) => name === new URLSearchParams(location.search).get(id)) ?? names[0];
  byId(id).append(...names.map((name) => new Option(name, name, false, name === chosen)));
  return chosen;
}

const { client: cluster, values } = await connectPage({ testUser: choice("customer", ["ada", "grace"]) });
const machine = cluster.machine(`venue/${choice("venue", values.venues as string[])}`);
const venue = createClient(Venue, machine);
const liveVenue = machine.live(Venue.method.getVenue, {});
const liveBalance = cluster.machine("loyalty").live(Loyalty.method.getBalance, {});

const heldOrder = () => liveVenue.get().value?.orders.find(({ state }) => state === OrderState.HELD);

// Everything enters the page by `textContent`, so that no name can become markup.

function showVenue({ priceCents, seats, orders }: GetVenueReply) {
  byId("price").textContent = `free, ${money(priceCents)}`;
  seats.forEach((seat) => showSeat(seat, orders));
  showOrders(orders);
  showCheckout();
}

function showSeat({ id, state }: Seat, orders: Order[]) {
  let button = byId<HTMLButtonElement | null>(`seat-${id}`);
  if (!button) {
    button = Object.assign(document.createElement("button"), { id: `seat-${id}`, textContent: id });
    button.onclick = () => attempt(venue.hold({ seat: id }));
    byId("seats").append(button);
  }
  const isOwn = orders.some((order) => order.seat === id && order.state !== OrderState.FAILED);
  button.className = isOwn ? "own" : SeatState[state].toLowerCase();
  button.ariaLabel = `${id}, ${isOwn ? "yours" : button.className}`;
  button.disabled = state !== SeatState.FREE;
}

function describe({ seat, state, cents, points, guest, reason }: Order) {
  switch (state) {
    case OrderState.HELD:
      return `${seat}: held`;
    case OrderState.PAID:
      return `${seat}: ticket for ${guest}, ${money(cents - points)}${points ? ` and ${points} points` : ""}`;
    case OrderState.FAILED:
      return `${seat}: ${reason}`;
    default:
      return `${seat}: paying…`;
  }
}

function showOrders(orders: Order[]) {
  const items = orders.map((order) => {
    const className = OrderState[order.state].toLowerCase();
    return Object.assign(document.createElement("li"), { className, textContent: describe(order) });
  });
  byId("orders").replaceChildren(...items);
}

function showCheckout() {
  const order = heldOrder();
  byId("checkout").hidden = !order;
  if (order) {
    const seconds = Math.max(0, Math.ceil((Number(order.deadlineUs / 1000n) - Date.now()) / 1000));
    byId("held").textContent = `Seat ${order.seat}, ${money(order.cents)}`;
    byId("countdown").textContent = `It is held for you for ${seconds} s.`;
  }
}

function showProblem(error: unknown) {
  const { code, rawMessage } = ConnectError.from(error);
  // A change of the customer cancels the calls of the earlier one.
  if (code !== Code.Canceled) byId("problem").textContent = rawMessage;
}

function attempt(call: Promise<unknown>) {
  byId("problem").textContent = "";
  call.catch(showProblem);
}

byId("venue").onchange = () => byId<HTMLFormElement>("choice").submit();
byId("customer").onchange = () => {
  cluster.changeUser(`test-user:${valueOf("customer")}`);
  for (const id of ["seats", "orders", "balance", "problem"]) byId(id).replaceChildren();
  byId<HTMLFormElement>("checkout").reset();
  showCheckout();
  history.replaceState(null, "", `?venue=${valueOf("venue")}&customer=${valueOf("customer")}`);
};
byId("checkout").onsubmit = (event) => {
  event.preventDefault();
  const [guest, card, points] = [valueOf("guest"), valueOf("card"), Number(valueOf("points"))];
  attempt(venue.buy({ orderId: heldOrder()?.id, guest, card, points }));
};
setInterval(showCheckout, 250);
liveVenue.subscribe(({ value, error }) => {
  byId("outage").textContent = error ? `The seats are not current: ${error.rawMessage}` : "";
  byId("seats").inert = !!error;
  if (value) showVenue(value);
});
liveBalance.subscribe(({ value, error }) => {
  byId("balance").textContent = error?.rawMessage ?? (value ? `${value.points} points` : "");
});
