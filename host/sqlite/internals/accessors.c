/*
 * Reads and writes SQLite's private structures, as accessors.h describes.
 *
 * This file includes the unchanged source that libsqlite3-sys compiles, so the compiler checks each field and constant.
 * All functions of that source are static here, and the compiler drops them. None may be called: it would use a second
 * copy of SQLite's global state.
 */

#define SQLITE_API static
#define SQLITE_EXTERN
#include "sqlite3.c"

#include "accessors.h"

const char *telegraft_compile_option(int number) {
  return number < ArraySize(sqlite3azCompileOpt) ? sqlite3azCompileOpt[number] : NULL;
}

const char *telegraft_source_id(void) {
  return SQLITE_SOURCE_ID;
}

/* Programs */

struct TelegraftProgram telegraft_program(const Vdbe *statement) {
  return (struct TelegraftProgram){
    .instructions = statement->aOp,
    .instruction_count = statement->nOp,
    .register_count = statement->nMem,
    .cursor_count = statement->nCursor,
  };
}

struct TelegraftProgram telegraft_subprogram(const SubProgram *subprogram) {
  return (struct TelegraftProgram){
    .instructions = subprogram->aOp,
    .instruction_count = subprogram->nOp,
    /* As OP_Program counts them. */
    .register_count = subprogram->nMem + MAX(subprogram->nCsr, 1),
    .cursor_count = subprogram->nCsr,
  };
}

static _Bool jumps(const Op *op) {
  static const unsigned char properties[] = OPFLG_INITIALIZER;
  switch (op->opcode) {
    /* These jump too, although SQLite does not mark them. */
    case OP_SequenceTest:
    case OP_SeekScan:
    case OP_SorterCompare:
      return 1;
    default:
      return (properties[op->opcode] & OPFLG_JUMP) != 0;
  }
}

struct TelegraftInstruction telegraft_instruction(const Op *instructions, int address) {
  const Op *op = &instructions[address];
  _Bool halts = op->opcode == OP_Halt || op->opcode == OP_HaltIfNull;
  /* String8 turns itself into String when it first runs. */
  _Bool loads_text = op->opcode == OP_String8 || op->opcode == OP_String;
  _Bool calls_function = op->p4type == P4_FUNCCTX;
  return (struct TelegraftInstruction){
    .opcode = op->opcode,
    .jumps = jumps(op),
    .fails_without_undo = halts && op->p2 == OE_Fail,
    .p5 = op->p5,
    .operands = {op->p1, op->p2, op->p3},
    .number = op->p4type == P4_INT32 ? op->p4.i : 0,
    .text = loads_text ? op->p4.z : NULL,
    .function = calls_function ? op->p4.pCtx->pFunc->zName : NULL,
    .argument_count = calls_function ? op->p4.pCtx->argc : 0,
    .subprogram = op->p4type == P4_SUBPROGRAM ? op->p4.pProgram : NULL,
  };
}

void telegraft_require_statement_journal(Vdbe *statement) {
  statement->usesStmtJournal = 1;
}

static void set_code_of_kept_changes(Op *instructions, int instruction_count, int code) {
  for (int address = 0; address < instruction_count; address++) {
    if (telegraft_instruction(instructions, address).fails_without_undo) {
      instructions[address].p1 = code;
    }
  }
}

/* A violated foreign key makes SQLite undo even such a statement, but then it replaces the code too. */
void telegraft_set_code_of_kept_changes(Vdbe *statement, int code) {
  set_code_of_kept_changes(statement->aOp, statement->nOp, code);
  for (SubProgram *subprogram = statement->pProgram; subprogram != NULL; subprogram = subprogram->pNext) {
    set_code_of_kept_changes(subprogram->aOp, subprogram->nOp, code);
  }
}

_Bool telegraft_is_result_stored(const sqlite3_context *call) {
  /* A call has no program only while the planner estimates its value. */
  if (call->pVdbe == NULL) {
    return 1;
  }
  return (call->pVdbe->aOp[call->iOp].p5 & (NC_PartIdx | NC_GenCol | NC_IdxExpr)) != 0;
}

/* Probes */

/* The jump into a detour, the load, and the jump back. */
enum { DETOUR_LENGTH = 3 };

/* One more instruction owns the original program. */
static int probed_length(int instruction_count, int probe_count) {
  return instruction_count + DETOUR_LENGTH * probe_count + 1;
}

unsigned long long telegraft_probed_bytes(int instruction_count, int probe_count) {
  return (unsigned long long)probed_length(instruction_count, probe_count) * sizeof(Op);
}

static Op jump_to(int address) {
  return (Op){.opcode = OP_Goto, .p4type = P4_NOTUSED, .p2 = address};
}

/* Moves the load at `address` to a detour, and puts a probe in its place. */
static void add_probe(const Op *original, Op *probed, int address, int detour_address) {
  Op *detour = &probed[detour_address];

  /* SQLite passes the fourth operand to the trace callback as a text. It tells the callback which probe runs. */
  probed[address] = (Op){.opcode = OP_Init, .p4type = P4_STATIC, .p2 = detour_address, .p4.p = &probed[address]};

  detour[0] = jump_to(detour_address + 1);
  detour[1] = original[address];
  detour[2] = jump_to(address + 1);

  /*
   * Functions such as max() read their collation and a register's number from the instruction before their own.
   * No program begins with a load, so there is one.
   */
  const Op *previous = &original[address - 1];
  if (previous->p4type == P4_COLLSEQ) {
    detour[0].p1 = previous->p1;
    detour[0].p4type = P4_COLLSEQ;
    detour[0].p4 = previous->p4;
  }
  /* A function finds its instruction by this address. */
  if (detour[1].p4type == P4_FUNCCTX) {
    detour[1].p4.pCtx->iOp = detour_address + 1;
  }
}

void telegraft_insert_probes(
  Vdbe *statement, SubProgram *subprogram, const int *addresses, int probe_count, void *block
) {
  Op **instructions = subprogram ? &subprogram->aOp : &statement->aOp;
  int *length = subprogram ? &subprogram->nOp : &statement->nOp;
  Op *original = *instructions;
  Op *probed = block;

  /* Each operand that SQLite frees ends up in exactly one instruction of the copy. */
  memcpy(probed, original, *length * sizeof(Op));
  for (int number = 0; number < probe_count; number++) {
    add_probe(original, probed, addresses[number], *length + DETOUR_LENGTH * number);
  }
  *instructions = probed;
  *length = probed_length(*length, probe_count);

  /*
   * SQLite keeps a statement's registers in the spare room after its instructions, so the old block must last as long
   * as the statement. This last instruction never runs, and only owns that block.
   */
  probed[*length - 1] = (Op){.opcode = OP_Goto, .p4type = P4_DYNAMIC, .p4.p = original};
}

int telegraft_probed_address(Vdbe *statement, const void *text) {
  if (!SQLITE_WITHIN(text, statement->aOp, statement->aOp + statement->nOp)) {
    return -1;
  }
  Op *probe = (Op *)text;
  /* Init counts its runs in this operand, and makes subqueries run again when the count gets too high. */
  probe->p1 = 0;
  return probe->p2 + 1;
}

/* Frames */

struct TelegraftFrame telegraft_running_frame(const Vdbe *statement) {
  return (struct TelegraftFrame){
    .registers = statement->aMem,
    .register_count = statement->nMem,
    .cursors = statement->apCsr,
    .cursor_count = statement->nCursor,
  };
}

struct TelegraftRegister telegraft_register(const Mem *registers, int number) {
  const Mem *mem = &registers[number];
  _Bool is_text_or_blob = (mem->flags & (MEM_Str | MEM_Blob)) != 0;
  _Bool is_aggregate = (mem->flags & MEM_Agg) != 0;
  /* SQLite leaves the other fields of an empty register undefined. */
  return (struct TelegraftRegister){
    .buffer_bytes = mem->szMalloc,
    .is_text_or_blob = is_text_or_blob,
    .value = is_text_or_blob || is_aggregate ? mem->z : NULL,
    .length = is_text_or_blob ? mem->n : 0,
    .zero_count = is_text_or_blob && (mem->flags & MEM_Zero) ? mem->u.nZero : 0,
    .destructor = mem->flags & MEM_Dyn ? mem->xDel : NULL,
    .aggregate = is_aggregate ? mem->u.pDef->zName : NULL,
  };
}

struct TelegraftCursor telegraft_cursor(const struct TelegraftFrame *frame, int number) {
  const VdbeCursor *cursor = ((VdbeCursor *const *)frame->cursors)[number];
  if (cursor == NULL) {
    return (struct TelegraftCursor){.is_open = 0};
  }
  struct TelegraftCursor result = {.is_open = 1, .has_keys = !cursor->isTable};
  if (cursor->colCache && cursor->pCache->pCValue != NULL) {
    /* The number of the value's holders stands before its text. */
    RCStr *value = (RCStr *)cursor->pCache->pCValue - 1;
    result.cached_block = value->nRCRef > 1 ? NULL : value;
  }
  return result;
}

const Mem *telegraft_callers_registers(const Vdbe *statement) {
  return statement->pFrame->aMem;
}

struct TelegraftDocument telegraft_callers_document(const Vdbe *statement, int number) {
  for (const AuxData *data = statement->pFrame->pAuxData; data != NULL; data = data->pNextAux) {
    const JsonCache *cache = data->iAuxArg == JSON_CACHE_ID ? data->pAux : NULL;
    if (cache != NULL && number < cache->nUsed) {
      return (struct TelegraftDocument){
        .exists = 1,
        .text_bytes = cache->a[number]->nJson,
        .parsed_block_bytes = cache->a[number]->nBlobAlloc,
      };
    }
  }
  return (struct TelegraftDocument){.exists = 0};
}

void telegraft_forget_registers(const struct TelegraftFrame *frame) {
  for (int number = 0; number < frame->register_count; number++) {
    frame->registers[number].flags = MEM_Undefined;
  }
}

/* Keys */

const Vdbe *telegraft_changing_statement(const sqlite3 *connection) {
  return connection->pPreUpdate->v;
}

int telegraft_new_row_register(const sqlite3 *connection) {
  return connection->pPreUpdate->iNewReg;
}

struct TelegraftKey telegraft_new_key(const sqlite3 *connection, int cursor_number, int register_number) {
  const Table *table = connection->pPreUpdate->pTab;
  const Vdbe *statement = connection->pPreUpdate->v;
  const VdbeCursor *cursor = statement->apCsr[cursor_number];
  const Mem *record = &statement->aMem[register_number];

  /* The register is NULL if a partial index leaves the row out. */
  if (cursor == NULL || cursor->eCurType != CURTYPE_BTREE || cursor->isEphemeral || !(record->flags & MEM_Blob)) {
    return (struct TelegraftKey){.index = NULL};
  }
  for (const Index *index = table->pIndex; index != NULL; index = index->pNext) {
    _Bool is_table = !HasRowid(table) && IsPrimaryKeyIndex(index);
    if (index->tnum == cursor->pgnoRoot && !is_table) {
      return (struct TelegraftKey){
        .index = index->zName,
        .column_count = index->nKeyCol,
        .record = (const unsigned char *)record->z,
        .record_bytes = record->n,
      };
    }
  }
  return (struct TelegraftKey){.index = NULL};
}

/* Duplicates */

/* The primary key of a table without row IDs is the table itself, and cannot have duplicates. */
static _Bool is_own_table(const Index *index) {
  return !HasRowid(index->pTable) && IsPrimaryKeyIndex(index);
}

static Index *find_index(const sqlite3 *connection, const char *name) {
  const Hash *indexes = &connection->aDb[0].pSchema->idxHash;

  for (HashElem *element = sqliteHashFirst(indexes); element != NULL; element = sqliteHashNext(element)) {
    Index *index = sqliteHashData(element);
    if (strcmp(index->zName, name) == 0 && !is_own_table(index)) {
      return index;
    }
  }
  return NULL;
}

struct TelegraftUniqueIndex telegraft_hide_uniqueness(sqlite3 *connection, const char *name) {
  Index *index = find_index(connection, name);
  if (index == NULL) {
    return (struct TelegraftUniqueIndex){.root_page = 0};
  }
  struct TelegraftUniqueIndex hidden = {.root_page = (int)index->tnum, .conflict_action = index->onError};
  index->uniqNotNull = 0;
  index->onError = OE_None;
  return hidden;
}

void telegraft_show_uniqueness(sqlite3 *connection, const char *name, unsigned char conflict_action) {
  Index *index = find_index(connection, name);
  if (index != NULL) {
    index->onError = conflict_action;
  }
}

void telegraft_allow_duplicates(sqlite3 *connection, _Bool accepts_new) {
  const Hash *indexes = &connection->aDb[0].pSchema->idxHash;

  for (HashElem *element = sqliteHashFirst(indexes); element != NULL; element = sqliteHashNext(element)) {
    Index *index = sqliteHashData(element);
    if (is_own_table(index)) {
      continue;
    }
    index->uniqNotNull = 0;
    if (accepts_new) {
      index->onError = OE_None;
    }
  }
}
