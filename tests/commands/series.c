/* A server module that stands in for RedisTimeSeries, which no package registry has. It has what matters to weft: the name of the type,
 * the shapes of some replies, and a DUMP without the compaction rules. A series has at most one rule, and computes nothing.
 * JSON.MGET and JSON.MSET have the arguments and the key positions of RedisJSON. Their documents are series, and their paths are times. */
#include <stdio.h>
#include <stdlib.h>

#define SAMPLES_MAX 16

typedef struct {
    /* The value at each time; 0 is none. */
    long long values[SAMPLES_MAX];
    char source[64], destination[64];
} Series;

static void *type;
static void (*AutoMemory)(void *), (*SaveSigned)(void *, long long);
static void *(*OpenKey)(void *, void *, int), *(*ModuleTypeGetValue)(void *), *(*ModuleTypeGetType)(void *);
static const char *(*StringPtrLen)(void *, size_t *);
static long long (*LoadSigned)(void *);
static int (*ModuleTypeSetValue)(void *, void *, void *), (*ReplyWithLongLong)(void *, long long), (*ReplyWithArray)(void *, long);
static int (*ReplyWithSimpleString)(void *, const char *), (*ReplyWithCString)(void *, const char *), (*ReplyWithNull)(void *);
static int (*ReplyWithError)(void *, const char *);

static const char *text(void *argument) { return StringPtrLen(argument, NULL); }
static int time_of(void *argument) { return (unsigned)atoi(text(argument)) % SAMPLES_MAX; }

/* Defines `series`, or answers an error. A series that is opened for writing is created. */
#define OPEN(series, name, writes)                                                                     \
    AutoMemory(context);                                                                               \
    void *series##_key = OpenKey(context, name, writes ? 3 : 1);                                       \
    if (writes && !ModuleTypeGetType(series##_key)) ModuleTypeSetValue(series##_key, type, calloc(1, sizeof(Series))); \
    Series *series = ModuleTypeGetValue(series##_key);                                                 \
    if (!series) return ReplyWithError(context, "ERR TSDB: the key does not exist")

static int sample(void *context, Series *series, int time) {
    char value[32];
    snprintf(value, sizeof value, "%lld", series->values[time]);
    ReplyWithArray(context, 2);
    ReplyWithLongLong(context, time);
    return ReplyWithSimpleString(context, value);
}

static int add(void *context, void **arguments, int count) {
    OPEN(series, arguments[1], 1);
    series->values[time_of(arguments[2])] = atoi(text(arguments[3]));
    return ReplyWithLongLong(context, time_of(arguments[2]));
}

static int add_many(void *context, void **arguments, int count) {
    ReplyWithArray(context, count / 3);
    for (int at = 0; at + 3 < count; at += 3) add(context, arguments + at, 4);
    return 0;
}

static int set_many(void *context, void **arguments, int count) {
    for (int at = 1; at + 2 < count; at += 3)
        if (!time_of(arguments[at + 1])) return ReplyWithError(context, "ERR wrong static path");
    for (int at = 1; at + 2 < count; at += 3) {
        OPEN(series, arguments[at], 1);
        series->values[time_of(arguments[at + 1])] = atoi(text(arguments[at + 2]));
    }
    return ReplyWithSimpleString(context, "OK");
}

static int get_many(void *context, void **arguments, int count) {
    AutoMemory(context);
    ReplyWithArray(context, count - 2);
    for (int at = 1; at < count - 1; at++) {
        Series *series = ModuleTypeGetValue(OpenKey(context, arguments[at], 1));
        if (series) ReplyWithLongLong(context, series->values[time_of(arguments[count - 1])]); else ReplyWithNull(context);
    }
    return 0;
}

static int del(void *context, void **arguments, int count) {
    OPEN(series, arguments[1], 1);
    for (int time = time_of(arguments[2]); time <= time_of(arguments[3]); time++) series->values[time] = 0;
    return ReplyWithLongLong(context, 1);
}

static int get(void *context, void **arguments, int count) {
    OPEN(series, arguments[1], 0);
    for (int time = SAMPLES_MAX - 1; time >= 0; time--)
        if (series->values[time]) return sample(context, series, time);
    return ReplyWithArray(context, 0);
}

static int range(void *context, void **arguments, int count) {
    OPEN(series, arguments[1], 0);
    int from = time_of(arguments[2]), to = time_of(arguments[3]), found = 0;
    for (int time = from; time <= to; time++) found += series->values[time] != 0;
    ReplyWithArray(context, found);
    for (int time = from; time <= to; time++)
        if (series->values[time]) sample(context, series, time);
    return 0;
}

static int create_rule(void *context, void **arguments, int count) {
    OPEN(source, arguments[1], 1);
    OPEN(destination, arguments[2], 1);
    snprintf(source->destination, sizeof source->destination, "%s", text(arguments[2]));
    snprintf(destination->source, sizeof destination->source, "%s", text(arguments[1]));
    return ReplyWithSimpleString(context, "OK");
}

static int info(void *context, void **arguments, int count) {
    OPEN(series, arguments[1], 0);
    ReplyWithArray(context, 4);
    ReplyWithSimpleString(context, "sourceKey");
    if (*series->source) ReplyWithCString(context, series->source); else ReplyWithNull(context);
    ReplyWithSimpleString(context, "rules");
    ReplyWithArray(context, *series->destination != 0);
    if (!*series->destination) return 0;
    ReplyWithArray(context, 4);
    ReplyWithCString(context, series->destination);
    ReplyWithLongLong(context, 10);
    ReplyWithSimpleString(context, "AVG");
    return ReplyWithLongLong(context, 0);
}

static void save(void *io, Series *series) {
    for (int time = 0; time < SAMPLES_MAX; time++) SaveSigned(io, series->values[time]);
}

static Series *load(void *io, int version) {
    Series *series = calloc(1, sizeof(Series));
    for (int time = 0; time < SAMPLES_MAX; time++) series->values[time] = LoadSigned(io);
    return series;
}

int RedisModule_OnLoad(void *context) {
    void (*SetModuleAttribs)(void *, const char *, int, int);
    void *(*CreateDataType)(void *, const char *, int, void *);
    int (*CreateCommand)(void *, const char *, void *, const char *, int, int, int);
    /* A context begins with the function that finds the server's functions by name. */
    int (*find)(const char *, void *) = *(void **)context;
#define FIND(name) find("RedisModule_" #name, &name)
    FIND(SetModuleAttribs), FIND(CreateDataType), FIND(CreateCommand), FIND(AutoMemory), FIND(OpenKey), FIND(StringPtrLen);
    FIND(ModuleTypeGetValue), FIND(ModuleTypeGetType), FIND(ModuleTypeSetValue), FIND(SaveSigned), FIND(LoadSigned), FIND(ReplyWithNull);
    FIND(ReplyWithLongLong), FIND(ReplyWithArray), FIND(ReplyWithSimpleString), FIND(ReplyWithCString), FIND(ReplyWithError);
    struct { unsigned long long version; void *load, *save, *rewrite, *usage, *digest, *free; } methods = {1, load, save, 0, 0, 0, free};
    SetModuleAttribs(context, "timeseries", 1, 1);
    type = CreateDataType(context, "TSDB-TYPE", 1, &methods);
    return CreateCommand(context, "ts.add", add, "write deny-oom", 1, 1, 1) || CreateCommand(context, "ts.del", del, "write", 1, 1, 1) ||
           CreateCommand(context, "ts.createrule", create_rule, "write", 1, 1, 1) || CreateCommand(context, "ts.get", get, "readonly", 1, 1, 1) ||
           CreateCommand(context, "ts.madd", add_many, "write deny-oom", 1, -1, 3) ||
           CreateCommand(context, "json.mset", set_many, "write deny-oom", 1, -1, 3) ||
           CreateCommand(context, "json.mget", get_many, "readonly", 1, 1, 1) ||
           CreateCommand(context, "ts.range", range, "readonly", 1, 1, 1) || CreateCommand(context, "ts.info", info, "readonly", 1, 1, 1);
}
