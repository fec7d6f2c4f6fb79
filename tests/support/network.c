/* Preloaded into a process under test: its connections to 127.0.0.1 go to the same port of 127.0.$NETWORK_PARTY.1. See network.rs. */
#define _DEFAULT_SOURCE
#include <netinet/in.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static in_addr_t relays;

/* Redis overwrites its environment with its title, so this runs before main. */
__attribute__((constructor)) static void find_relays(void) {
    const char *party = getenv("NETWORK_PARTY");
    relays = htonl(INADDR_LOOPBACK | (party ? atoi(party) : 0) << 8);
}

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    if (length < sizeof(struct sockaddr_in) || address->sa_family != AF_INET) return syscall(SYS_connect, socket, address, length);
    struct sockaddr_in target = *(const struct sockaddr_in *)address;
    if (target.sin_addr.s_addr == htonl(INADDR_LOOPBACK)) target.sin_addr.s_addr = relays;
    return syscall(SYS_connect, socket, &target, sizeof target);
}

int getpeername(int socket, struct sockaddr *address, socklen_t *length) {
    struct sockaddr_in *peer = (struct sockaddr_in *)address;
    int has_room = *length >= sizeof *peer, result = syscall(SYS_getpeername, socket, address, length);
    if (result == 0 && has_room && peer->sin_family == AF_INET && peer->sin_addr.s_addr == relays) {
        peer->sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    }
    return result;
}
