// A counter without a gRPC service: its replies are decimal text. docs/modules/other-languages.md says how to build it.
//
// Nothing here frees memory, because each call gets a fresh instance. The bindings free what a function returns, so
// that must come from malloc.
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "bindings/state_machine.h"

typedef state_machine_list_u8_t bytes_t;
typedef state_machine_string_t string_t;
typedef telegraft_machine_types_context_t context_t;
typedef telegraft_machine_types_failure_t failure_t;

// Runs a statement that must succeed. `abort` ends the call, and the host undoes its changes.
static telegraft_machine_store_rows_t run(const char *text) {
  string_t sql;
  state_machine_string_set(&sql, text);
  telegraft_machine_store_list_value_t params = {0};
  telegraft_machine_store_rows_t rows;
  telegraft_machine_store_error_t error;
  if (!telegraft_machine_store_query(&sql, &params, &rows, &error)) {
    fprintf(stderr, "the store has refused: %s\n", text);
    abort();
  }
  return rows;
}

// Replies with the integer that a statement returns.
static bool reply_with(const char *sql, bytes_t *reply) {
  char digits[24];
  reply->len = snprintf(digits, sizeof digits, "%" PRId64, run(sql).values.ptr[0].val.integer);
  reply->ptr = (uint8_t *)strdup(digits);
  return true;
}

static bool is_method(const string_t *method, const char *name) {
  return method->len == strlen(name) && memcmp(method->ptr, name, method->len) == 0;
}

static bool reject_method(failure_t *failure) {
  failure->code = TELEGRAFT_MACHINE_TYPES_FAILURE_CODE_UNIMPLEMENTED;
  state_machine_string_dup(&failure->message, "there is no such method");
  return false;
}

void exports_telegraft_machine_machine_describe(exports_telegraft_machine_machine_description_t *description) {
  state_machine_string_dup(&description->name, "c-counter");
  state_machine_string_dup(&description->version, "1");
  description->schema = 1;
  description->service = (bytes_t){0};
}

bool exports_telegraft_machine_machine_init(context_t *context, uint32_t *from_schema, failure_t *failure) {
  if (from_schema == NULL) {
    run("CREATE TABLE counter (value INTEGER NOT NULL) STRICT");
    run("INSERT INTO counter VALUES (0)");
  }
  return true;
}

bool exports_telegraft_machine_machine_apply(context_t *context, string_t *method, bytes_t *command, bytes_t *reply,
                                             failure_t *failure) {
  if (!is_method(method, "counter/increment")) return reject_method(failure);
  fprintf(stderr, "incrementing at index %" PRIu64 "\n", context->index);
  return reply_with("UPDATE counter SET value = value + 1 RETURNING value", reply);
}

bool exports_telegraft_machine_machine_query(context_t *context, string_t *method, bytes_t *request, bytes_t *reply,
                                             failure_t *failure) {
  if (!is_method(method, "counter/get")) return reject_method(failure);
  return reply_with("SELECT value FROM counter", reply);
}
