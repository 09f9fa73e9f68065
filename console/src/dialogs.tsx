// The one dialog that may be open, and the message about an action that has succeeded.

import { Dialog, type Question } from "./parts";
import { Store } from "./store";

const TOAST_MS = 5000;

const question = new Store<Question | undefined>(undefined);
const toast = new Store("");
let timer: number | undefined;

export const confirm = (asked: Question) => question.set(asked);

export function announce(text: string) {
  toast.set(text);
  clearTimeout(timer);
  timer = setTimeout(() => toast.set(""), TOAST_MS);
}

export function Dialogs() {
  const [asked, text] = [question.use(), toast.use()];
  return (
    <>
      {asked && (
        <Dialog key={asked} question={asked} onClose={() => question.value === asked && question.set(undefined)} />
      )}
      <div role="status">{text && <p class="toast">{text}</p>}</div>
    </>
  );
}
