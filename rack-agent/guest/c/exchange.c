/* An application that takes part in suspensions: guests write numbered messages into each other's memory, over reliable queue pairs.
 *
 *     cc -O2 -o exchange exchange.c -libverbs
 *     exchange [--alone] RANK IP...        in each guest: its rank, from 0, and the IPv4 addresses of all ranks
 *
 * Ranks find each other by TCP at first, and by the table after each suspension. An address says which message its owner expects next
 * from each rank, so nothing is lost or doubled even if a peer was missing for a while. With --alone it does not take part, and ends
 * at the first error, as most applications do. It uses the first RDMA device, which must be RoCE.
 *
 * SPDX-License-Identifier: Apache-2.0 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <infiniband/verbs.h>
#include <inttypes.h>
#include <poll.h>
#include <sys/random.h>
#include <time.h>

#include "rackferry_group.h"

enum {
    RANKS_MAX = 64,
    WINDOW = 16,         /* Messages to a peer that may be under way. */
    SLOTS = 4 * WINDOW,  /* More than receives and window together: no message is overwritten before it is read. */
    ADDRESS_MAX = 4096,
    TCP_PORT = 7471,
    SEND_MS = 100,
    PRINT_MS = 1000,
    DEVICE_WAIT_MS = 100000,
    STALL_MS = 6000,     /* A device that is taken away may report nothing at all. */
};

struct peer {
    /* These outlive the device. */
    uint64_t made;     /* Messages that were ever posted. */
    uint64_t expected; /* The number of its next message. */
    /* These do not. */
    struct ibv_qp *qp;
    enum { ABSENT, CONNECTED, HEARD } state;
    uint64_t next, acknowledged;
    union ibv_gid gid;
    uint32_t qpn, psn, rkey;
    uint64_t memory;
};

static struct {
    struct ibv_context *context;
    struct ibv_pd *pd;
    struct ibv_mr *mr;
    struct ibv_comp_channel *channel;
    struct ibv_cq *cq;
    struct ibv_gid_entry gid;
    enum ibv_mtu mtu;
    uint32_t psn;
} device;

static struct peer peers[RANKS_MAX];
static struct { uint64_t in[RANKS_MAX][SLOTS], out[RANKS_MAX][SLOTS]; } memory;
static struct { uint64_t sent, received, lost, doubled, repeated; } counts;
static int rank, ranks, is_alone;
static int64_t completed_at;

#define EACH_PEER(n) for (int n = 0; n < ranks; n++) if (n != rank)

static int64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000LL + now.tv_nsec / 1000000;
}

/* The device */

static void close_device(void)
{
    EACH_PEER(n) {
        if (peers[n].qp)
            ibv_destroy_qp(peers[n].qp);
        peers[n] = (struct peer){ .made = peers[n].made, .expected = peers[n].expected };
    }
    if (device.cq)
        ibv_destroy_cq(device.cq);
    if (device.channel)
        ibv_destroy_comp_channel(device.channel);
    if (device.mr)
        ibv_dereg_mr(device.mr);
    if (device.pd)
        ibv_dealloc_pd(device.pd);
    if (device.context)
        ibv_close_device(device.context);
    memset(&device, 0, sizeof device);
}

/* Finds the address of the port for RoCE v2 over IPv4. */
static int find_gid(void)
{
    struct ibv_port_attr port;
    if (ibv_query_port(device.context, 1, &port) || port.state != IBV_PORT_ACTIVE)
        return 0;
    device.mtu = port.active_mtu;
    for (int index = 0; index < port.gid_tbl_len; index++)
        if (!ibv_query_gid_ex(device.context, 1, index, &device.gid, 0) && device.gid.gid_type == IBV_GID_TYPE_ROCE_V2
            && IN6_IS_ADDR_V4MAPPED((struct in6_addr *)&device.gid.gid))
            return 1;
    return 0;
}

static int try_device(void)
{
    struct ibv_device **list = ibv_get_device_list(NULL);
    if (list) {
        device.context = list[0] ? ibv_open_device(list[0]) : NULL;
        ibv_free_device_list(list);
    }
    if (!device.context || !find_gid() || !(device.pd = ibv_alloc_pd(device.context))
        || !(device.mr = ibv_reg_mr(device.pd, &memory, sizeof memory, IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE))
        || !(device.channel = ibv_create_comp_channel(device.context))
        || !(device.cq = ibv_create_cq(device.context, 2 * WINDOW * ranks, NULL, device.channel, 0))
        || fcntl(device.channel->fd, F_SETFL, O_NONBLOCK) || ibv_req_notify_cq(device.cq, 0)
        /* A new device may give out the numbers of the old one: late packets must not fit. */
        || getrandom(&device.psn, sizeof device.psn, 0) < 0)
        return 0;
    device.psn &= 0xffffff;
    EACH_PEER(n) {
        struct ibv_qp_init_attr init = { .send_cq = device.cq, .recv_cq = device.cq, .qp_type = IBV_QPT_RC, .sq_sig_all = 1,
            .cap = { .max_send_wr = WINDOW, .max_recv_wr = WINDOW, .max_send_sge = 1, .max_recv_sge = 1 } };
        if (!(peers[n].qp = ibv_create_qp(device.pd, &init)))
            return 0;
    }
    return 1;
}

/* The device may still be on its way. */
static int open_device(void)
{
    for (int64_t end = now_ms() + DEVICE_WAIT_MS; !try_device(); usleep(100000)) {
        close_device();
        if (now_ms() > end)
            return 0;
    }
    printf("exchange: opened qpn=%u rkey=%u\n", peers[rank == 0].qp->qp_num, device.mr->rkey);
    return 1;
}

/* Addresses: RANK GID PSN RKEY MEMORY, and QPN:EXPECTED for each rank */

static const char *own_address(void)
{
    static char text[ADDRESS_MAX];
    char gid[INET6_ADDRSTRLEN];
    int length = sprintf(text, "%d %s %u %u %" PRIuPTR, rank, inet_ntop(AF_INET6, &device.gid.gid, gid, sizeof gid), device.psn,
        device.mr->rkey, (uintptr_t)memory.in);
    for (int n = 0; n < ranks; n++)
        length += sprintf(text + length, " %u:%" PRIu64, n == rank ? 0 : peers[n].qp->qp_num, peers[n].expected);
    return text;
}

static void post_receive(int n)
{
    struct ibv_recv_wr request = { .wr_id = n }, *bad;
    ibv_post_recv(peers[n].qp, &request, &bad);
}

static void connect_peer(int n)
{
    struct peer *peer = &peers[n];
    struct ibv_qp_attr reset = { .qp_state = IBV_QPS_RESET };
    struct ibv_qp_attr init = { .qp_state = IBV_QPS_INIT, .port_num = 1, .qp_access_flags = IBV_ACCESS_REMOTE_WRITE };
    struct ibv_qp_attr receive = { .qp_state = IBV_QPS_RTR, .path_mtu = device.mtu, .dest_qp_num = peer->qpn, .rq_psn = peer->psn,
        .min_rnr_timer = 20, .ah_attr = { .is_global = 1, .port_num = 1,
            .grh = { .dgid = peer->gid, .sgid_index = device.gid.gid_index, .hop_limit = 64 } } };
    /* A peer that is silent for 4 s is given up, which is within the time for `suspend`. Soft-RoCE takes 7 retries for "ever". */
    struct ibv_qp_attr send = { .qp_state = IBV_QPS_RTS, .sq_psn = device.psn, .timeout = 17, .retry_cnt = 6, .rnr_retry = 7 };
    peer->state = ABSENT;
    if (ibv_modify_qp(peer->qp, &reset, IBV_QP_STATE)
        || ibv_modify_qp(peer->qp, &init, IBV_QP_STATE | IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS))
        return;
    for (int posted = 0; posted < WINDOW; posted++)
        post_receive(n);
    if (ibv_modify_qp(peer->qp, &receive, IBV_QP_STATE | IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN
            | IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER)
        || ibv_modify_qp(peer->qp, &send, IBV_QP_STATE | IBV_QP_SQ_PSN | IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY
            | IBV_QP_MAX_QP_RD_ATOMIC))
        return;
    peer->next = peer->acknowledged;
    peer->state = CONNECTED;
}

static void take_address(const char *text)
{
    char gid[INET6_ADDRSTRLEN];
    struct peer new = { 0 };
    int n, length;
    if (sscanf(text, "%d %45s %u %u %" SCNu64 "%n", &n, gid, &new.psn, &new.rkey, &new.memory, &length) != 5 || n < 0 || n >= ranks
        || !peers[n].qp || inet_pton(AF_INET6, gid, &new.gid) != 1)
        return;
    for (int column = 0; column <= rank; column++)
        if (sscanf(text += length, " %u:%" SCNu64 "%n", &new.qpn, &new.acknowledged, &length) != 2)
            return;
    new.qp = peers[n].qp;
    new.made = peers[n].made;
    new.expected = peers[n].expected;
    peers[n] = new;
    /* What it has not got is sent again. Nothing is, after a suspension in which both took part. */
    counts.repeated += new.made > new.acknowledged ? new.made - new.acknowledged : 0;
    connect_peer(n);
}

static void swap_addresses(int fd)
{
    char text[ADDRESS_MAX] = "";
    strcpy(text, own_address());
    if (fd < 0 || send(fd, text, sizeof text, MSG_NOSIGNAL) != sizeof text || recv(fd, text, sizeof text, MSG_WAITALL) != sizeof text)
        err(1, "cannot swap addresses");
    text[sizeof text - 1] = '\0';
    take_address(text);
    close(fd);
}

/* Calls the lower ranks, and is called by the higher ones. */
static void meet(char **ips)
{
    struct sockaddr_in place = { .sin_family = AF_INET, .sin_port = htons(TCP_PORT) };
    int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1, fd;
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    for (int n = rank; n >= 0; n--) {
        if (inet_pton(AF_INET, ips[n], &place.sin_addr) != 1)
            errx(2, "%s is no IPv4 address", ips[n]);
        if (n == rank) {
            if (bind(listener, (struct sockaddr *)&place, sizeof place) || listen(listener, RANKS_MAX))
                err(1, "cannot listen at %s", ips[n]);
            continue;
        }
        for (; connect(fd = socket(AF_INET, SOCK_STREAM, 0), (struct sockaddr *)&place, sizeof place); usleep(200000))
            close(fd);
        swap_addresses(fd);
    }
    for (int n = rank + 1; n < ranks; n++)
        swap_addresses(accept(listener, NULL, NULL));
    close(listener);
}

/* Messages */

static void send_one(int n)
{
    struct peer *peer = &peers[n];
    uint64_t slot = peer->next % SLOTS;
    struct ibv_sge piece = { (uintptr_t)&memory.out[n][slot], sizeof(uint64_t), device.mr->lkey };
    struct ibv_send_wr *bad, request = { .wr_id = n, .sg_list = &piece, .num_sge = 1, .opcode = IBV_WR_RDMA_WRITE_WITH_IMM,
        .imm_data = htonl(slot), .wr.rdma = { peer->memory + (rank * SLOTS + slot) * sizeof(uint64_t), peer->rkey } };
    if (peer->next - peer->acknowledged == WINDOW)
        return;
    memory.out[n][slot] = peer->next;
    if ((errno = ibv_post_send(peer->qp, &request, &bad))) {
        if (is_alone)
            err(1, "died: cannot send to rank %d", n);
        peer->state = ABSENT;
    } else if (++peer->next > peer->made) {
        peer->made = peer->next;
        counts.sent++;
    }
}

static void receive_one(int n, uint32_t slot)
{
    uint64_t number = memory.in[n][slot % SLOTS];
    if (number < peers[n].expected) {
        counts.doubled++;
    } else {
        counts.lost += number - peers[n].expected;
        counts.received++;
        peers[n].expected = number + 1;
    }
    post_receive(n);
}

static void complete(int is_suspended)
{
    struct ibv_cq *cq;
    struct ibv_wc done;
    void *unused;
    if (!device.cq)
        return;
    if (!ibv_get_cq_event(device.channel, &cq, &unused)) {
        ibv_ack_cq_events(cq, 1);
        ibv_req_notify_cq(cq, 0);
    }
    while (ibv_poll_cq(device.cq, 1, &done) > 0) {
        int n = (int)done.wr_id;
        completed_at = now_ms();
        if (done.status == IBV_WC_SUCCESS) {
            if (peers[n].state == CONNECTED)
                peers[n].state = HEARD;
            if (done.opcode & IBV_WC_RECV)
                receive_one(n, ntohl(done.imm_data));
            else
                peers[n].acknowledged++;
        } else if (is_alone) {
            errx(1, "died: rank %d: %s", n, ibv_wc_status_str(done.status));
        } else if (done.status != IBV_WC_WR_FLUSH_ERR) {
            printf("exchange: rank %d: %s\n", n, ibv_wc_status_str(done.status));
            /* Guests do not resume at the same moment: one that was never heard may still come. */
            if (peers[n].state == CONNECTED && !is_suspended)
                connect_peer(n);
            else
                peers[n].state = ABSENT;
        }
    }
}

static int is_drained(void)
{
    EACH_PEER(n)
        if (peers[n].state != ABSENT && peers[n].acknowledged != peers[n].next)
            return 0;
    return 1;
}

static void print_counts(void)
{
    printf("exchange: counts sent=%" PRIu64 " received=%" PRIu64 " lost=%" PRIu64 " doubled=%" PRIu64 " repeated=%" PRIu64 " from=",
        counts.sent, counts.received, counts.lost, counts.doubled, counts.repeated);
    for (int n = 0; n < ranks; n++)
        printf("%" PRIu64 "%c", peers[n].expected, n + 1 < ranks ? ',' : '\n');
}

/* Suspensions */

static struct rackferry_group group;
static int64_t suspended_at; /* 0 while it works. */
static int64_t drains_since; /* 0 unless `suspend` is unanswered. */

static void take_part(void)
{
    struct rackferry_call call;
    const char *vm, *address;
    /* What has not arrived by then is sent again after the suspension. */
    if (drains_since && (is_drained() || now_ms() - drains_since > STALL_MS)) {
        drains_since = 0;
        rackferry_group_done(&group, NULL);
    }
    while (rackferry_group_next(&group, &call)) {
        switch (call.step) {
        case RACKFERRY_PREPARE:
            break;
        case RACKFERRY_SUSPEND:
            suspended_at = suspended_at ? suspended_at : now_ms();
            /* It is answered later: peers drain only while this rank receives. */
            if (is_drained())
                break;
            drains_since = now_ms();
            return;
        case RACKFERRY_CLOSE:
            complete(1);
            close_device();
            break;
        case RACKFERRY_REOPEN:
            if (open_device())
                rackferry_group_done(&group, own_address());
            else
                rackferry_group_failed(&group, "there is no RDMA device with an IPv4 address");
            continue;
        case RACKFERRY_RESUME:
        case RACKFERRY_CANCEL:
            while (rackferry_call_peer(&call, &vm, &address))
                take_address(address);
            printf("exchange: works step=%s suspended_ms=%" PRId64 "\n", rackferry_step_name(call.step), now_ms() - suspended_at);
            suspended_at = 0;
            break;
        }
        rackferry_group_done(&group, NULL);
    }
}

int main(int argc, char **argv)
{
    is_alone = argc > 1 && !strcmp(argv[1], "--alone");
    argv += is_alone;
    ranks = argc - is_alone - 2;
    if (ranks < 2 || ranks > RANKS_MAX || sscanf(argv[1], "%d", &rank) != 1 || rank < 0 || rank >= ranks)
        errx(2, "usage: exchange [--alone] RANK IP... (2 to %d addresses; ranks begin with 0)", RANKS_MAX);
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (!is_alone && rackferry_group_open(&group, "exchange"))
        err(1, "cannot use the socket of rackferry-guest");
    if (!open_device())
        errx(1, "there is no RDMA device with an IPv4 address");
    meet(argv + 2);
    for (int64_t sent_at = 0, printed_at = 0;;) {
        struct pollfd fds[] = { { device.cq ? device.channel->fd : -1, POLLIN, 0 },
            { is_alone ? -1 : rackferry_group_fd(&group), POLLIN, 0 } };
        poll(fds, 2, SEND_MS);
        complete(suspended_at != 0);
        if (!is_alone)
            take_part();
        else if (completed_at && now_ms() - completed_at > STALL_MS)
            errx(1, "died: nothing completes any more");
        if (!suspended_at && now_ms() - sent_at >= SEND_MS) {
            sent_at = now_ms();
            EACH_PEER(n)
                if (peers[n].state != ABSENT)
                    send_one(n);
        }
        if (now_ms() - printed_at >= PRINT_MS) {
            printed_at = now_ms();
            print_counts();
        }
    }
}
