/* Lets an application in a guest take part in suspensions of its group, through the socket of rackferry-guest.
 * The steps and what they ask for are in the manual, guest.md. One file, C99 or C++, for Linux; nothing to link.
 * One thread at a time may use a group.
 *
 *     struct rackferry_group group;
 *     struct rackferry_call call;
 *     if (rackferry_group_open(&group, "solver") < 0) ...
 *     for (;;) {
 *         while (rackferry_group_next(&group, &call))
 *             rackferry_group_done(&group, call.step == RACKFERRY_REOPEN ? address : NULL);
 *         struct pollfd fd = { rackferry_group_fd(&group), POLLIN, 0 };
 *         poll(&fd, 1, 1000);
 *     }
 *
 * SPDX-License-Identifier: Apache-2.0 */
#ifndef RACKFERRY_GROUP_H
#define RACKFERRY_GROUP_H

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

/* Where the daemon listens, unless RACKFERRY_GUEST_SOCKET names another place. */
#define RACKFERRY_GROUP_SOCKET "/run/rackferry-guest/socket"

enum rackferry_step {
    RACKFERRY_PREPARE, /* Say whether it could be suspended. Nothing may follow. */
    RACKFERRY_SUSPEND, /* Send nothing new, and wait until everything that was sent has arrived. Go on receiving. */
    RACKFERRY_CLOSE,   /* Close the devices. */
    RACKFERRY_REOPEN,  /* Open the devices again, and answer with the new address. */
    RACKFERRY_RESUME,  /* Connect to the addresses of the table, and work again. */
    RACKFERRY_CANCEL   /* Work again with the old connections. */
};

/* A call of the daemon. Its texts last until it is answered. */
struct rackferry_call {
    enum rackferry_step step;
    unsigned long long suspension;
    char vm[256]; /* The name of this VM, or "-" if the daemon does not know it. */
    char *row, *end; /* For rackferry_call_peer. */
};

/* The connection to the daemon. It is made when the daemon is there, and again when that has restarted. Its fields are private. */
struct rackferry_group {
    char name[64];
    struct sockaddr_un socket;
    int fd;
    const char *last;      /* The step of the last call: a new daemon goes on from there. */
    char *received;
    size_t length, room;
    size_t unanswered;     /* The length of the call that is not answered, or 0. */
};

/* The word of a step, or NULL. */
static inline const char *rackferry_step_name(int step)
{
    static const char *const names[] = { "prepare", "suspend", "close", "reopen", "resume", "cancel" };
    return step >= 0 && step <= RACKFERRY_CANCEL ? names[step] : NULL;
}

static inline void rackferry_group_drop_(struct rackferry_group *group)
{
    if (group->fd >= 0)
        close(group->fd);
    group->fd = -1;
    group->length = 0;
}

static inline void rackferry_group_send_(struct rackferry_group *group, const char *text, size_t length)
{
    while (length > 0 && group->fd >= 0) {
        ssize_t sent = send(group->fd, text, length, MSG_NOSIGNAL);
        if (sent >= 0) {
            text += sent;
            length -= (size_t)sent;
        } else if (errno != EINTR) {
            rackferry_group_drop_(group);
        }
    }
}

static inline int rackferry_group_connect_(struct rackferry_group *group)
{
    char line[96];
    group->fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (group->fd < 0 || connect(group->fd, (struct sockaddr *)&group->socket, sizeof group->socket) < 0) {
        int why = errno;
        rackferry_group_drop_(group);
        errno = why;
        return -1;
    }
    snprintf(line, sizeof line, "join %s %s\n", group->name, group->last);
    rackferry_group_send_(group, line, strlen(line));
    return 0;
}

static inline void rackferry_group_answer_(struct rackferry_group *group, const char *word, const char *text)
{
    if (!group->unanswered)
        return;
    rackferry_group_send_(group, word, strlen(word));
    while (text && *text) {
        size_t length = strcspn(text, "\n");
        rackferry_group_send_(group, " ", 1);
        rackferry_group_send_(group, text, length);
        text += length + (text[length] == '\n');
    }
    rackferry_group_send_(group, "\n", 1);
    if (group->fd >= 0) {
        group->length -= group->unanswered;
        memmove(group->received, group->received + group->unanswered, group->length);
    }
    group->unanswered = 0;
}

/* Takes the first call if it is whole. Its step is 0 to RACKFERRY_CANCEL; above: unknown; below: there is none. */
static inline int rackferry_group_parse_(struct rackferry_group *group, struct rackferry_call *call)
{
    char head[512], word[32] = "", *end, *at;
    unsigned long rows = 0;
    int step = 0;
    if (!group->length || !(at = (char *)memchr(group->received, '\n', group->length)))
        return -1;
    end = group->received + group->length;
    snprintf(head, sizeof head, "%.*s", (int)(at - group->received), group->received);
    if (sscanf(head, "%31s %llu %255s %lu", word, &call->suspension, call->vm, &rows) != 4)
        word[0] = '\0';
    call->row = ++at;
    for (; rows > 0; rows--, at++)
        if (!(at = (char *)memchr(at, '\n', (size_t)(end - at))))
            return -1;
    call->end = at;
    group->unanswered = (size_t)(at - group->received);
    while (rackferry_step_name(step) && strcmp(rackferry_step_name(step), word) != 0)
        step++;
    return step;
}

/* Reads what has arrived; whether there was something. */
static inline int rackferry_group_receive_(struct rackferry_group *group)
{
    ssize_t got;
    if (group->length == group->room) {
        size_t room = group->room ? 2 * group->room : 4096;
        char *larger = (char *)realloc(group->received, room);
        if (!larger)
            return 0;
        group->received = larger;
        group->room = room;
    }
    got = recv(group->fd, group->received + group->length, group->room - group->length, MSG_DONTWAIT);
    if (got > 0)
        group->length += (size_t)got;
    else if (got == 0 || (errno != EAGAIN && errno != EINTR))
        rackferry_group_drop_(group);
    return got > 0;
}

/* Joins under a name that is the same in all guests: 1 to 63 of a-z A-Z 0-9 - _ . : with a letter or digit first.
 * Returns 0, also if the daemon does not run yet; or -1 with errno: EINVAL for the name, EACCES if this user may not use the socket. */
static inline int rackferry_group_open(struct rackferry_group *group, const char *name)
{
    const char *allowed = "-_.:abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
    const char *path = getenv("RACKFERRY_GUEST_SOCKET");
    size_t length = strlen(name);
    memset(group, 0, sizeof *group);
    group->fd = -1;
    group->last = "";
    if (!path)
        path = RACKFERRY_GROUP_SOCKET;
    if (length >= sizeof group->name || strspn(name, allowed) != length || strchr("-_.:", name[0])
        || strlen(path) >= sizeof group->socket.sun_path) {
        errno = EINVAL;
        return -1;
    }
    memcpy(group->name, name, length);
    group->socket.sun_family = AF_UNIX;
    memcpy(group->socket.sun_path, path, strlen(path));
    return rackferry_group_connect_(group) == 0 || errno == ENOENT || errno == ECONNREFUSED ? 0 : -1;
}

/* Leaves the group. */
static inline void rackferry_group_close(struct rackferry_group *group)
{
    rackferry_group_drop_(group);
    free(group->received);
    group->received = NULL;
    group->room = group->unanswered = 0;
}

/* What to poll for reading once rackferry_group_next has nothing. Ask before each poll: it changes, and is -1, which poll ignores,
 * while a call is unanswered or the daemon is away. So call rackferry_group_next at least once a second. */
static inline int rackferry_group_fd(const struct rackferry_group *group)
{
    return group->unanswered ? -1 : group->fd;
}

/* The step is done. The address counts after RACKFERRY_REOPEN only, and may be NULL. */
static inline void rackferry_group_done(struct rackferry_group *group, const char *address)
{
    rackferry_group_answer_(group, "done", address);
}

/* The step has failed. The daemon goes on as if it were made. */
static inline void rackferry_group_failed(struct rackferry_group *group, const char *why)
{
    rackferry_group_answer_(group, "failed", why);
}

/* Returns 1 and the next call, if there is one and the last one is answered; else 0. It does not wait. */
static inline int rackferry_group_next(struct rackferry_group *group, struct rackferry_call *call)
{
    while (!group->unanswered && (group->fd >= 0 || rackferry_group_connect_(group) == 0)) {
        int step = rackferry_group_parse_(group, call);
        if (step > RACKFERRY_CANCEL) {
            rackferry_group_failed(group, "it does not know this step");
        } else if (step >= 0) {
            call->step = (enum rackferry_step)step;
            group->last = rackferry_step_name(step);
            return 1;
        } else if (!rackferry_group_receive_(group)) {
            break;
        }
    }
    return 0;
}

/* With RACKFERRY_RESUME: returns 1 and the next row of the table, or 0 at its end. It has each participant of the same name, this one
 * too. Peers may be missing, or all. */
static inline int rackferry_call_peer(struct rackferry_call *call, const char **vm, const char **address)
{
    char *row = call->row, *end, *space;
    if (row >= call->end)
        return 0;
    end = (char *)memchr(row, '\n', (size_t)(call->end - row));
    *end = '\0';
    call->row = end + 1;
    if ((space = strchr(row, ' ')))
        *space = '\0';
    *vm = row;
    *address = space ? space + 1 : end;
    return 1;
}

#endif
