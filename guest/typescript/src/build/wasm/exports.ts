// The Wasm code of the module's exports `apply` and `query`. They pass a call to the function in the mailbox's slot `answer`, for a tenth
// of the fuel that the bindings of componentize-qjs take.
//
// The host's types are those of `machine` in `wit/machine.wit`. Their layout is that of the component model's canonical ABI.

import { Held, Slot } from "../../engine/mailbox.js";
import { I32, I64, call, func, i32, i64, increase, is, repeatWhile, set, trap, when, type Func } from "./assembly.js";
import { add, eq64, isZero, less, load, load64, mul, narrow, store, store64, storeByte, sub, widen } from "./assembly.js";
import { Class, OBJECT, SHAPE, Tag, VALUE_BYTES } from "./layout.js";
import { takeString, takeStrings, utf8BytesMaxOf, writeUtf8 } from "./text.js";
import { UNDEFINED, allocate, append, callSlot, copyObject, endOfValues, free, hasClass, hold, itemAddress, itemsAt } from "./values.js";
import { newArray, newUint64, slot, tagAt, tagged, takeBytes } from "./values.js";

const MACHINE = "telegraft:machine/machine@0.2.0";

/** The parameters of both exports. The component model flattens the context into the first twelve. */
const PARAMETERS = {
  index: I64,
  timeUs: I64,
  entropyHigh: I64,
  entropyLow: I64,
  hasCaller: I32,
  principal: I32,
  principalBytes: I32,
  callerKind: I32,
  roles: I32,
  roleCount: I32,
  claims: I32,
  claimCount: I32,
  method: I32,
  methodBytes: I32,
  request: I32,
  requestBytes: I32,
};

/** The result of both exports. Its first byte says whether it is a failure, whose message follows the result. */
const RESULT = { reply: 4, replyBytes: 8, failureCode: 4, message: 8, messageBytes: 12, bytes: 16 };

/** The result for what `answer` has returned, which is at an address. */
const newResult = func({ address: I32 }, [I32], ({ address }, local) => {
  const result = local(I32);
  const message = add(result, i32(RESULT.bytes));
  const failure = [
    set(result, allocate(add(i32(RESULT.bytes), utf8BytesMaxOf(load(address))))),
    storeByte(result, 0, i32(1)),
    storeByte(result, RESULT.failureCode, load(slot(Slot.failureCode))),
    store(result, RESULT.message, message),
    store(result, RESULT.messageBytes, sub(call(writeUtf8, message, load(address)), message)),
  ];
  const success = [
    when(isZero(call(hasClass, address, i32(Class.bytes))), [trap()]),
    set(result, allocate(i32(RESULT.bytes))),
    storeByte(result, 0, i32(0)),
    store(result, RESULT.reply, itemsAt(address)),
    store(result, RESULT.replyBytes, load(load(address), OBJECT.count)),
  ];
  return [when(is(tagAt(address), Tag.string), failure, success), result];
});

/** A `Context`, for a tenth of the fuel that its constructor takes. */
const newContext = func({ index: I64, timeUs: I64, entropy: I64, caller: I64 }, [I64], (given, local) => {
  const context = local(I64);
  const at = local(I32);
  const end = local(I32);
  const fillIn = Object.values(given).map((value, position) => when(eq64(load64(at), i64(position)), [store64(at, 0, value)]));
  return [
    set(context, call(copyObject, load(slot(Slot.context)))),
    set(at, load(narrow(context), OBJECT.properties)),
    set(end, endOfValues(at, load(load(narrow(context), OBJECT.shape), SHAPE.count))),
    repeatWhile(less(at, end), [...fillIn, increase(at, VALUE_BYTES)]),
    context,
  ];
});

function answerExport(isRead: boolean): Func {
  return func(PARAMETERS, [I32], (passed, local) => {
    const entropy = local(I64);
    const caller = local(I64);
    const firstHeld = itemsAt(slot(Slot.held));
    const argumentCount = i32(Held.request + 1);
    // That is a `HostCaller` of `context.ts`.
    const makeCaller = [
      set(caller, newArray()),
      append(caller, call(takeString, passed.principal, passed.principalBytes)),
      append(caller, widen(passed.callerKind)),
      append(caller, call(takeStrings, passed.roles, passed.roleCount)),
      // A list of pairs has the layout of a list that is twice as long.
      append(caller, call(takeStrings, passed.claims, mul(passed.claimCount, i32(2)))),
    ];
    return [
      set(entropy, newArray()),
      append(entropy, newUint64(passed.entropyHigh)),
      append(entropy, newUint64(passed.entropyLow)),
      when(passed.hasCaller, makeCaller, [set(caller, UNDEFINED)]),
      hold(Held.isRead, tagged(Tag.bool, i32(Number(isRead)))),
      hold(Held.context, call(newContext, newUint64(passed.index), newUint64(passed.timeUs), entropy, caller)),
      hold(Held.method, call(takeString, passed.method, passed.methodBytes)),
      hold(Held.request, call(takeBytes, passed.request, passed.requestBytes)),
      hold(Held.outcome, callSlot(Slot.answer, firstHeld, argumentCount)),
      call(newResult, itemAddress(firstHeld, Held.outcome)),
    ];
  });
}

const afterReturn = func({ result: I32 }, [], ({ result }) => [free(result)]);

/** By the names of the bindings' functions that they replace. */
export const EXPORTS: Record<string, Func> = {
  [`${MACHINE}#apply`]: answerExport(false),
  [`${MACHINE}#query`]: answerExport(true),
  [`cabi_post_${MACHINE}#apply`]: afterReturn,
  [`cabi_post_${MACHINE}#query`]: afterReturn,
};
