/*
 * What Telegraft needs from SQLite's private structures, in terms that do not depend on their layout.
 *
 * accessors.c implements this file. build.rs generates the Rust declarations from it.
 * SQLite's structures are opaque here, under their own names.
 */

struct sqlite3;
struct sqlite3_context;
struct sqlite3_value;
struct SubProgram;
struct Vdbe;
struct VdbeOp;

/* The option with this number that the accessors were compiled with, as sqlite3_compileoption_get() spells it. */
const char *telegraft_compile_option(int number);
/* The sqlite3_sourceid() of the source that the accessors were compiled with. */
const char *telegraft_source_id(void);

/* Programs */

/* A statement's own program, or a subprogram: a trigger, or the action of a foreign key. */
struct TelegraftProgram {
  struct VdbeOp *instructions;
  int instruction_count;
  /* Each cursor has one of them. */
  int register_count;
  int cursor_count;
};

struct TelegraftInstruction {
  unsigned char opcode;
  /* Whether the second operand may be an address to jump to. */
  _Bool jumps;
  /* Whether it can end the statement with an error, and keep the changes so far: the conflict clause FAIL. */
  _Bool fails_without_undo;
  unsigned short p5;
  int operands[3];
  /* The fourth operand if it is a number, and otherwise 0. */
  int number;
  /* The literal text that it loads, or null. */
  const char *text;
  /* The name of the function that it calls, or null. An aggregate has it only once it has run. */
  const char *function;
  int argument_count;
  /* The subprogram that it calls, or null. */
  struct SubProgram *subprogram;
};

/* The program that runs, or else the statement's own. */
struct TelegraftProgram telegraft_program(const struct Vdbe *statement);
struct TelegraftProgram telegraft_subprogram(const struct SubProgram *subprogram);
struct TelegraftInstruction telegraft_instruction(const struct VdbeOp *instructions, int address);

/* Makes a statement keep the old pages with which SQLite undoes it after an error. */
void telegraft_require_statement_journal(struct Vdbe *statement);
/* Makes the statement fail with this extended code exactly if SQLite keeps its changes, for the conflict clause FAIL. */
void telegraft_set_code_of_kept_changes(struct Vdbe *statement, int code);

/* Whether the result of this call is stored: in an index, as its condition, or as a generated column. */
_Bool telegraft_is_result_stored(const struct sqlite3_context *call);

/* Probes, which src/vdbe/probes.rs explains */

/* The size of the block for a program with so many instructions and probes. */
unsigned long long telegraft_probed_bytes(int instruction_count, int probe_count);

/*
 * Replaces the program of `subprogram`, or the statement's own if that is null, by a copy in `block`.
 * The copy has a probe at each of the addresses. SQLite frees the block with the statement.
 */
void telegraft_insert_probes(
  struct Vdbe *statement, struct SubProgram *subprogram, const int *addresses, int probe_count, void *block);

/* The address of the load that follows the probe which has passed `text` to the trace callback. -1 if no probe has. */
int telegraft_probed_address(struct Vdbe *statement, const void *text);

/* Frames */

/* Where a running program has its registers and cursors. They stay there until the statement ends. */
struct TelegraftFrame {
  struct sqlite3_value *registers;
  int register_count;
  const void *cursors;
  int cursor_count;
};

struct TelegraftRegister {
  /* The size of its own block, which it keeps when it gets a shorter value. */
  int buffer_bytes;
  _Bool is_text_or_blob;
  /* The text or the blob, its length, and the number of zeros at a blob's end that are not written out. */
  void *value;
  int length;
  int zero_count;
  /* The function that frees the value. Null if the value is in the register's own block, or belongs to another. */
  void (*destructor)(void *);
  /* The name of the aggregate function whose state is in `value`, or null. */
  const char *aggregate;
};

struct TelegraftCursor {
  _Bool is_open;
  /* Whether its rows are found by a key, and not by their row ID. */
  _Bool has_keys;
  /* The block with the last long value that it has read, if nothing else holds that. Otherwise null. */
  void *cached_block;
};

/* A parsed JSON document that the functions of a frame keep. */
struct TelegraftDocument {
  _Bool exists;
  int text_bytes;
  unsigned int parsed_block_bytes;
};

struct TelegraftFrame telegraft_running_frame(const struct Vdbe *statement);
struct TelegraftRegister telegraft_register(const struct sqlite3_value *registers, int number);
struct TelegraftCursor telegraft_cursor(const struct TelegraftFrame *frame, int number);

/* The registers of the frame that calls the running subprogram. */
const struct sqlite3_value *telegraft_callers_registers(const struct Vdbe *statement);
/* The document with this number of the frame that calls the running subprogram. */
struct TelegraftDocument telegraft_callers_document(const struct Vdbe *statement, int number);

/* Marks all registers as empty. None may own a value. */
void telegraft_forget_registers(const struct TelegraftFrame *frame);

/* Keys, within the pre-update hook */

/* The key that a statement has built for one index of the changed row. */
struct TelegraftKey {
  /* The name of the index. Null if there is no such key. */
  const char *index;
  /* The number of the record's first columns that are the key. The others find the row. */
  int column_count;
  /* The beginning of the record, which has its whole header. */
  const unsigned char *record;
  int record_bytes;
};

/* The statement that changes the row. */
const struct Vdbe *telegraft_changing_statement(const struct sqlite3 *connection);
/* The register with the new row: the second operand of its Insert, or the third one of the Delete of an UPDATE. */
int telegraft_new_row_register(const struct sqlite3 *connection);
/* The key in this register, if this cursor is open on an index of the changed row's table, and not on that table. */
struct TelegraftKey telegraft_new_key(const struct sqlite3 *connection, int cursor_number, int register_number);

/* Duplicates, which src/indexes/duplicates.rs explains */

/*
 * Lets the UNIQUE indexes of the loaded schema hold duplicates, until SQLite reads the schema again.
 * Their entries are then found by the row's ID too. With `accepts_new`, uniqueness is not checked either.
 */
void telegraft_allow_duplicates(struct sqlite3 *connection, _Bool accepts_new);

struct TelegraftUniqueIndex {
  /* As the instructions that open the index name it. 0 if there is no such index. */
  int root_page;
  /* What a write does if its key is taken. */
  unsigned char conflict_action;
};

/* Makes an index of the loaded schema look like one that is not UNIQUE. Returns what it was. */
struct TelegraftUniqueIndex telegraft_hide_uniqueness(struct sqlite3 *connection, const char *name);
/* Makes that index UNIQUE again. Its entries are still found by the row's ID too. */
void telegraft_show_uniqueness(struct sqlite3 *connection, const char *name, unsigned char conflict_action);
