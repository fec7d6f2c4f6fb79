/* A server module that stands in for what no installed server has. FT.SEARCH counts the server's own keys, as RediSearch without a
 * coordinator does. With an argument, the module also has the coordinator's command. HIMPORT only has the name of Redis 8.10's.
 * FT._LIST names the index that was created last. */
#include <stdio.h>

static char last_index[64];
static unsigned long long (*DbSize)(void *);
static int (*ReplyWithLongLong)(void *, long long), (*ReplyWithArray)(void *, long), (*ReplyWithSimpleString)(void *, const char *);
static const char *(*StringPtrLen)(void *, size_t *);

static int count_keys(void *context, void **arguments, int count) { return ReplyWithLongLong(context, DbSize(context)); }

static int create_index(void *context, void **arguments, int count) {
    if (count > 1) snprintf(last_index, sizeof last_index, "%s", StringPtrLen(arguments[1], NULL));
    return count_keys(context, arguments, count);
}

static int list_indexes(void *context, void **arguments, int count) {
    ReplyWithArray(context, *last_index != 0);
    return *last_index ? ReplyWithSimpleString(context, last_index) : 0;
}

int RedisModule_OnLoad(void *context, void **arguments, int count) {
    void (*SetModuleAttribs)(void *, const char *, int, int);
    int (*CreateCommand)(void *, const char *, void *, const char *, int, int, int);
    /* A context begins with the function that finds the server's functions by name. */
    int (*find)(const char *, void *) = *(void **)context;
#define FIND(name) find("RedisModule_" #name, &name)
    FIND(SetModuleAttribs), FIND(CreateCommand), FIND(DbSize), FIND(ReplyWithLongLong);
    FIND(ReplyWithArray), FIND(ReplyWithSimpleString), FIND(StringPtrLen);
    SetModuleAttribs(context, "search", 1, 1);
    return CreateCommand(context, "ft.create", create_index, "write", 1, 1, 1) ||
           CreateCommand(context, "ft._list", list_indexes, "readonly", 0, 0, 0) ||
           CreateCommand(context, "ft.search", count_keys, "readonly", 1, 1, 1) ||
           CreateCommand(context, "ft.aggregate", count_keys, "readonly", 0, 0, 0) ||
           CreateCommand(context, "himport", count_keys, "write", 2, 2, 1) ||
           (count && CreateCommand(context, "search.clusterinfo", count_keys, "readonly", 0, 0, 0));
}
