/* Prints each call in a line, and answers it. Its address is its argument; "busy" refuses to be suspended. */
#include <poll.h>

#include "../c/rackferry_group.h"

int main(int argc, char **argv)
{
    struct rackferry_group group;
    struct rackferry_call call;
    const char *vm, *address;
    if (argc != 2 || rackferry_group_open(&group, "no name") == 0 || rackferry_group_open(&group, "app") < 0)
        return 2;
    for (;;) {
        struct pollfd fd = { -1, POLLIN, 0 };
        while (rackferry_group_next(&group, &call)) {
            printf("%s %llu %s", rackferry_step_name(call.step), call.suspension, call.vm);
            while (rackferry_call_peer(&call, &vm, &address))
                printf(" %s=%s", vm, address);
            printf("\n");
            fflush(stdout);
            if (strcmp(argv[1], "busy") == 0)
                rackferry_group_failed(&group, "it writes\na checkpoint");
            else
                rackferry_group_done(&group, argv[1]);
        }
        fd.fd = rackferry_group_fd(&group);
        poll(&fd, 1, 100);
    }
}
