/* A server module that stands in for what no installed server has. FT.SEARCH counts the server's own keys, as RediSearch without a
 * coordinator does. With an argument, the module also has the coordinator's command. HIMPORT only has the name of Redis 8.10's. */
static unsigned long long (*DbSize)(void *);
static int (*ReplyWithLongLong)(void *, long long);

static int count_keys(void *context, void **arguments, int count) { return ReplyWithLongLong(context, DbSize(context)); }

int RedisModule_OnLoad(void *context, void **arguments, int count) {
    void (*SetModuleAttribs)(void *, const char *, int, int);
    int (*CreateCommand)(void *, const char *, void *, const char *, int, int, int);
    /* A context begins with the function that finds the server's functions by name. */
    int (*find)(const char *, void *) = *(void **)context;
#define FIND(name) find("RedisModule_" #name, &name)
    FIND(SetModuleAttribs), FIND(CreateCommand), FIND(DbSize), FIND(ReplyWithLongLong);
    SetModuleAttribs(context, "search", 1, 1);
    return CreateCommand(context, "ft.create", count_keys, "write", 1, 1, 1) ||
           CreateCommand(context, "ft.search", count_keys, "readonly", 1, 1, 1) ||
           CreateCommand(context, "ft.aggregate", count_keys, "readonly", 0, 0, 0) ||
           CreateCommand(context, "himport", count_keys, "write", 2, 2, 1) ||
           (count && CreateCommand(context, "search.clusterinfo", count_keys, "readonly", 0, 0, 0));
}
