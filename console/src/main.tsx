// The frame around the pages: navigation, signing in, and the host in use.

import { render, type FunctionComponent } from "preact";
import { useEffect, useRef } from "preact/hooks";

import type { CallerIdentity } from "../generated/telegraft/v1/telegraft_pb";
import { CallError, originOf } from "./connect";
import { defaultMachine } from "./default";
import { useActive } from "./descriptors";
import { Dialogs, announce, confirm } from "./dialogs";
import { AlarmsPage } from "./pages/alarms";
import { CallPage } from "./pages/call";
import { ChatPage } from "./pages/chat";
import { ClusterPage } from "./pages/cluster";
import { DataPage } from "./pages/data";
import { EventsPage } from "./pages/events";
import { LogPage } from "./pages/log";
import { MachinePage } from "./pages/machine";
import { MachinesPage } from "./pages/machines";
import { MetricsPage } from "./pages/metrics";
import { ModulesPage } from "./pages/modules";
import { OutgoingPage } from "./pages/outgoing";
import { ProjectsPage } from "./pages/projects";
import { RolloutsPage } from "./pages/rollouts";
import { Failure, Field, Heading, submitted, type Values } from "./parts";
import { Link, pathOf, route, setDefaultMachine } from "./route";
import { hasToken, host, identity, keepConnected, plaintextHost, probeFailure, signIn, signOut } from "./session";
import { Store, useAction, useTask } from "./store";

/** The pages by their part of the URL: title, component, and the path of an icon. */
const PAGES: Record<string, [string, FunctionComponent<{ machine: string }>, string]> = {
  cluster: ["Cluster", ClusterPage, "M6 2h4v4H6zM1.5 10h4v4h-4zM10.5 10h4v4h-4zM8 6v2M3.5 10V8h9v2"],
  machines: ["Machines", MachinesPage, "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.75h.5M4.5 11.25h.5"],
  projects: ["Projects", ProjectsPage, "M2 3h4.5L8 5h6v8H2z"],
  rollouts: ["Rollouts", RolloutsPage, "M2 3.5h11M2 8h7M2 12.5h3M11 10l2.5 2.5L11 15M8 12.5h5.5"],
  metrics: ["Metrics", MetricsPage, "M2 2v12h12M5 10l2.5-3.5 2.5 2L13.5 4"],
  machine: ["Overview", MachinePage, "M2 2h5v7H2zM9.5 2H14v3.5H9.5zM9.5 8H14v6H9.5zM2 11.5h5V14H2z"],
  modules: ["Modules", ModulesPage, "M8 1.5l6 3.2v6.6l-6 3.2-6-3.2V4.7zM2 4.7L8 8l6-3.3M8 8v6.5"],
  data: ["Data", DataPage, "M2 2.5h12v11H2zM2 6h12M2 9.75h12M6 6v7.5"],
  log: ["Log", LogPage, "M5.5 4H14M5.5 8H14M5.5 12H14M2 4h.5M2 8h.5M2 12h.5"],
  events: ["Events", EventsPage, "M9 1.5L3 9h4.5L7 14.5 13 7H8.5z"],
  alarms: ["Alarms", AlarmsPage, "M8 2a6 6 0 100 12A6 6 0 008 2zM8 5v3l2 1.5"],
  outgoing: ["Outgoing calls", OutgoingPage, "M7 3H2.5v10.5H13V9M9.5 2H14v4.5M14 2L7.5 8.5"],
  call: ["Call", CallPage, "M2.5 4l4 4-4 4M8.5 12.5h5"],
  chat: ["Chat", ChatPage, "M2 2.5h12V11H7l-3 3v-3H2z"],
};
const OF_CLUSTER = ["cluster", "machines", "projects", "rollouts", "metrics"];

const THEMES = ["system", "light", "dark"];
const theme = new Store(localStorage.getItem("theme") ?? "system");

function setTheme(name: string) {
  localStorage.setItem("theme", name);
  document.documentElement.dataset.theme = name;
  theme.set(name);
}

const Icon = ({ path }: { path: string }) => (
  <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
    <path d={path} />
  </svg>
);

const TokenFields = () => (
  <>
    <Field label="Token">
      <input name="token" type="password" required autocomplete="off" autofocus />
    </Field>
    {plaintextHost && (
      <label class="check">
        <input type="checkbox" name="plaintext" /> Send it without TLS, although anyone on the network can read it
      </label>
    )}
  </>
);

const signInWith = ({ token, plaintext }: Values) => signIn(token.trim(), !!plaintext);

function SignIn({ refused }: { refused?: CallError }) {
  const { busy, error, run } = useAction();
  return (
    <main class="alone">
      <form class="card body stack" onSubmit={submitted((values) => run(() => signInWith(values)))}>
        <img src="/ui/icon.svg" alt="" width="40" height="40" />
        <h1>Sign in to Telegraft</h1>
        <p class="muted">
          This cluster requires a token. An admin creates one with <code>telegraft token create</code>. It is kept until
          you close this tab.
        </p>
        <TokenFields />
        <Failure error={error ?? (hasToken() && refused)} />
        <button class="primary" aria-busy={busy}>
          Sign in
        </button>
      </form>
    </main>
  );
}

function Bar({ who }: { who: CallerIdentity }) {
  const [{ address, answers }, name] = [host.use(), theme.use()];
  const askForToken = () => confirm({ title: "Sign in", verb: "Sign in", body: <TokenFields />, action: signInWith });
  return (
    <header class="bar">
      <a class="skip" href="#content">
        Skip to the content
      </a>
      <Link page="cluster" class="brand">
        <img src="/ui/icon.svg" alt="" width="26" height="26" />
        <span>Telegraft</span>
      </Link>
      <a class="connection" href={originOf(address) + pathOf(route.value.page)} title="The host that this page calls">
        <span class={`dot ${answers ? "good" : "bad"}`} />
        {answers ? address : "Reconnecting…"}
      </a>
      <button
        class="quiet"
        aria-label={`Theme: ${name}`}
        title={`Theme: ${name}`}
        onClick={() => setTheme(THEMES[(THEMES.indexOf(name) + 1) % 3])}
      >
        <Icon path="M8 2a6 6 0 100 12A6 6 0 008 2zM8.5 2.5v11M9.7 3v10M10.9 3.5v9M12 4v8M13 5.5v5" />
      </button>
      {who.principal && <span class="who">{who.principal}</span>}
      <button class="quiet" onClick={hasToken() ? signOut : askForToken}>
        {hasToken() ? "Sign out" : "Sign in"}
      </button>
    </header>
  );
}

function Navigation({ page, machine }: { page: string; machine: string }) {
  const nav = useRef<HTMLElement>(null);
  const hasChat = useActive(machine).value?.service.isChat();
  // On a narrow screen, the links are in a row that scrolls.
  useEffect(() => {
    const row = nav.current!;
    const resized = new ResizeObserver(() => {
      const current = row.querySelector<HTMLElement>("[aria-current]");
      if (current) row.scrollLeft = current.offsetLeft - (row.clientWidth - current.clientWidth) / 2;
    });
    resized.observe(row);
    return () => resized.disconnect();
  }, [page]);
  const link = (name: string) => (
    <Link page={name} current={name === page}>
      <Icon path={PAGES[name][2]} />
      {PAGES[name][0]}
    </Link>
  );
  return (
    <nav ref={nav} aria-label="Pages">
      {OF_CLUSTER.map(link)}
      <p title={machine}>
        Machine <strong>{machine}</strong>
      </p>
      {Object.keys(PAGES)
        .filter((name) => !OF_CLUSTER.includes(name) && (name !== "chat" || hasChat))
        .map(link)}
    </nav>
  );
}

const Connecting = () => (
  <main class="alone">
    <p class="muted">Connecting…</p>
    <Failure error={probeFailure.use()} />
  </main>
);

const NotFound = () => <Heading title="No such page" about="Choose a page from the navigation." />;

function Console() {
  const [{ page, machine }, who] = [route.use(), identity.use()];
  const [title, Page] = Object.hasOwn(PAGES, page) ? PAGES[page] : ["No such page", NotFound];
  // These pages do not wait for the default machine, which takes seconds in a cluster that has trouble.
  const isOfCluster = OF_CLUSTER.includes(page);
  useEffect(() => {
    document.title = [title, !isOfCluster && machine, "Telegraft"].filter(Boolean).join(" · ");
  }, [page, machine]);
  // Once for each user, so that the machine never changes under an open page.
  const user =
    who && !(who instanceof CallError) && (who.open || who.principal || who.grants.length)
      ? `user ${who.principal}`
      : "";
  useTask(
    async (signal) => {
      setDefaultMachine("");
      const found = user && (await defaultMachine());
      if (!signal.aborted) setDefaultMachine(found);
    },
    [user],
  );
  if (!who) return <Connecting />;
  if (who instanceof CallError) return <SignIn refused={who} />;
  if (!user) return <SignIn />;
  return (
    <div class={page === "chat" ? "frame whole" : "frame"}>
      <Bar who={who} />
      {page !== "chat" && <Navigation page={page} machine={machine} />}
      <main id="content" tabIndex={-1}>
        {(isOfCluster || machine) && (
          <Page key={`${isOfCluster ? "" : machine} ${who.principal}`} machine={machine || "main"} />
        )}
      </main>
      <Dialogs />
    </div>
  );
}

let announced = host.value.address;
host.changes.addEventListener("change", () => {
  const { address, answers } = host.value;
  if (!answers || address === announced) return;
  announce(`${announced} stopped answering. This page now uses ${address}.`);
  announced = address;
});
setTheme(theme.value);
void keepConnected();
render(<Console />, document.body.appendChild(document.createElement("div")));
