/* Preloaded into a process under test: the file $NAMES_ANSWER answers for every host name. See tests/topology/names.rs. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* The file has a delay in milliseconds, and then IP addresses. Without any, the lookup fails. `-` means "no such name". */
int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *parse = dlsym(RTLD_NEXT, "getaddrinfo");
    FILE *answer = fopen(getenv("NAMES_ANSWER"), "r");
    if (!answer) return EAI_AGAIN;
    fprintf(stderr, "lookup of %s\n", name);
    unsigned delay;
    if (fscanf(answer, "%u", &delay) == 1) usleep(delay * 1000);
    struct addrinfo **end = found;
    char address[64] = "";
    while (fscanf(answer, "%63s", address) == 1 && address[0] != '-' && parse(address, service, hints, end) == 0) {
        while (*end) end = &(*end)->ai_next;
    }
    fclose(answer);
    if (address[0] == '-') return EAI_NONAME;
    return end == found ? EAI_AGAIN : 0;
}
