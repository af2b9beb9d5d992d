/* A simulated libnccl.so.2, on which torch's real ProcessGroupNCCL runs without a GPU.
 *
 * A call only enqueues its operation on a stream of runtime.cpp. There it waits for its peers, and
 * then reads its buffers. The host blocks where NCCL sets up connections: in init and split, in a
 * communicator's first collective, and in the first send to or receive from each peer. A missing
 * peer causes a hang, until ncclCommAbort.
 *
 * Where NCCL would hang or corrupt data, this library aborts the process with a message:
 *   - ranks differ in collective, count, dtype, op or root, or in the order of two communicators;
 *   - a buffer is in host memory, on another GPU, freed, or too short;
 *   - input and output overlap, but not in NCCL's in-place layout;
 *   - a buffer changes while its operation waits on the stream, as when an allocator reuses it.
 *
 * Limits: one machine, one rank per process and communicator, blocking communicators only, no
 * asynchronous errors. Finalize, destroy and abort wait for this rank's operations, not for peers.
 * Reductions run in rank order, whereas NCCL's order depends on the algorithm and the element.
 */

/* Skip CUDA's small float types, whose headers need the whole toolkit, and use torch's. */
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#include <nccl.h>
#include <torch/headeronly/util/BFloat16.h>
#include <torch/headeronly/util/Float8_e4m3fn.h>
#include <torch/headeronly/util/Float8_e5m2.h>
#include <torch/headeronly/util/Half.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <memory>
#include <set>
#include <utility>
#include <vector>

#include "network.h"

using std::string;
using std::to_string;
using std::vector;

extern "C" { /* from runtime.cpp */
void *stand_in_usable(const void *pointer);
const char *stand_in_buffer_fault(const void *pointer, size_t nbytes, int device);
void stand_in_enter_driver();
void stand_in_enqueue(void *stream, void (*function)(void *), void *data);
}

struct ncclComm { /* never freed, so that a later use can be reported */
    uint64_t id;                     /* equal on all ranks */
    int rank, device;
    vector<Address> addresses;       /* by rank */
    std::map<string, long> counters; /* calls so far: collectives, splits, sends to each peer, ... */
    vector<double> factors;          /* of the PreMulSum ops */
    long launched, finished;         /* groups; they run in order, even on different streams */
    bool aborted, destroyed;
    int size() const { return static_cast<int>(addresses.size()); }
};

namespace {

std::atomic<long> calls, aborts;
std::atomic<const char *> last_error{""};

ncclResult_t refuse(ncclResult_t code, const string &why) {
    return last_error = strdup(why.c_str()), code;
}
ncclResult_t status_of(ncclComm_t comm) {
    return comm->aborted ? refuse(ncclInternalError, "the communicator was aborted") : ncclSuccess;
}

template <typename T> T value_at(const void *data, size_t index = 0) {
    T value;
    memcpy(static_cast<void *>(&value), static_cast<const T *>(data) + index, sizeof value);
    return value;
}

/* -- data types ------------------------------------------------------------------------------- */

struct Dtype {
    const char *name;
    size_t nbytes;
    double (*read)(const void *scalar);
    void (*premultiply)(Bytes &data, ncclRedOp_t op, double factor);
    Bytes (*reduce)(const vector<Bytes> &parts, ncclRedOp_t op);
};

/* Each step is computed in `Wide` and rounded to T. An average of integers divides the sum. */
template <typename T, typename Wide = T> Dtype make_dtype(const char *name) {
    auto read = [](const void *scalar) { return double(Wide(value_at<T>(scalar))); };
    auto premultiply = [](Bytes &data, ncclRedOp_t op, double factor) {
        if (op < ncclAvg || (op == ncclAvg && std::is_integral_v<T>)) return;
        auto *values = reinterpret_cast<T *>(data.data());
        Wide rounded = Wide(T(Wide(factor)));
        for (size_t k = 0; k < data.size() / sizeof(T); k++)
            values[k] = T(Wide(values[k]) * rounded);
    };
    auto reduce = [](const vector<Bytes> &parts, ncclRedOp_t op) {
        Bytes result = parts[0];
        auto *values = reinterpret_cast<T *>(result.data());
        for (size_t k = 0; k < result.size() / sizeof(T); k++) {
            for (size_t rank = 1; rank < parts.size(); rank++) {
                Wide a = Wide(values[k]), b = Wide(value_at<T>(parts[rank].data(), k));
                if (op == ncclMax) values[k] = T(a != a || b > a ? b : a); /* drops NaN, as fmax */
                else if (op == ncclMin) values[k] = T(a != a || b < a ? b : a);
                else values[k] = T(op == ncclProd ? a * b : a + b);
            }
            if constexpr (std::is_integral_v<T>)
                if (op == ncclAvg) values[k] /= T(parts.size());
        }
        return result;
    };
    return {name, sizeof(T), read, premultiply, reduce};
}

const Dtype DTYPES[] = { /* by ncclDataType_t */
    make_dtype<int8_t>("int8"), make_dtype<uint8_t>("uint8"),
    make_dtype<int32_t>("int32"), make_dtype<uint32_t>("uint32"),
    make_dtype<int64_t>("int64"), make_dtype<uint64_t>("uint64"),
    make_dtype<c10::Half, float>("float16"), make_dtype<float>("float32"),
    make_dtype<double>("float64"), make_dtype<c10::BFloat16, float>("bfloat16"),
    make_dtype<c10::Float8_e4m3fn, float>("float8_e4m3"),
    make_dtype<c10::Float8_e5m2, float>("float8_e5m2"),
};
const char *const OPS[] = {"sum", "prod", "max", "min", "avg", "premul_sum"};

/* -- the order of collectives ----------------------------------------------------------------- */

/* Two processes must issue the same sequence of collectives on the communicators that they share.
 * Each announces its calls to the other, so a difference is found even if both then block. */
struct Call {
    uint64_t comm;
    string text;
};
struct Unmatched {
    std::deque<Call> own, peer;
    std::set<uint64_t> aborted; /* communicators whose calls need no match */
};
auto &unmatched = *new std::map<Address, Unmatched>;

string without_rank(const string &text) { return text.substr(0, text.find(" on rank")); }

void match_call(Address peer, bool is_own, const Call &call) {
    Unmatched &pair = unmatched[peer];
    if (pair.aborted.count(call.comm)) return;
    (is_own ? pair.own : pair.peer).push_back(call);
    if (pair.own.empty() || pair.peer.empty()) return;
    const Call &a = pair.own.front(), &b = pair.peer.front();
    if (a.comm != b.comm)
        fail("ranks use two communicators in different orders: " + a.text + ", but " + b.text);
    if (without_rank(a.text) != without_rank(b.text))
        fail("ranks differ: " + a.text + ", but " + b.text);
    pair.own.pop_front(), pair.peer.pop_front();
}

void forget_calls(Address peer, uint64_t comm) {
    Unmatched &pair = unmatched[peer];
    pair.aborted.insert(comm);
    auto is_aborted = [&](const Call &call) { return call.comm == comm; };
    for (auto *queue : {&pair.own, &pair.peer})
        queue->erase(std::remove_if(queue->begin(), queue->end(), is_aborted), queue->end());
}

/* -- messages --------------------------------------------------------------------------------- */

struct UniqueId {
    Address root; /* the process that made the id; it introduces the ranks to each other */
    uint64_t comm;
};
struct Member {
    Address address;
    int rank, size, device;
};
auto &joining = *new std::map<uint64_t, std::map<int, Member>>; /* by communicator and rank */
auto &inbox = *new std::map<std::tuple<Address, uint64_t, string>, Bytes>;

void add_member(uint64_t comm, const Member &member) {
    auto &members = joining[comm];
    if (!members.empty() && members.begin()->second.size != member.size)
        fail("ranks differ in the size of their communicator");
    if (!members.emplace(member.rank, member).second)
        fail("two processes have rank " + to_string(member.rank));
    if (members.size() < size_t(member.size)) return;
    Bytes table;
    for (auto &entry : members) table += bytes_of(entry.second);
    for (auto &entry : members) post(entry.second.address, comm, "members", table);
}

void on_message(Address sender, uint64_t comm, const string &tag, Bytes body) {
    if (tag == "join") add_member(comm, value_at<Member>(body.data()));
    else if (tag == "call") match_call(sender, false, {comm, body});
    else if (tag == "abort") forget_calls(sender, comm);
    else inbox[{sender, comm, tag}] = std::move(body);
}

bool received_from_all(ncclComm_t comm, const vector<Address> &peers, const string &tag) {
    return std::all_of(peers.begin(), peers.end(), [&](Address peer) {
        return inbox.count({peer, comm->id, tag}) && is_flushed(peer);
    });
}

/* Wait for a message from each peer and return them, or nothing if `comm` is aborted. */
vector<Bytes> receive(Lock &lock, ncclComm_t comm, const vector<Address> &peers,
                      const string &tag) {
    changed.wait(lock, [&] { return comm->aborted || received_from_all(comm, peers, tag); });
    vector<Bytes> bodies;
    if (!comm->aborted)
        for (Address peer : peers)
            bodies.push_back(std::move(inbox.extract({peer, comm->id, tag}).mapped()));
    return bodies;
}

/* -- operations ------------------------------------------------------------------------------- */

/* A block is `count` elements. An operation sends one block from each input to each output. */
enum Flag {
    REDUCES = 1,   /* the output is the reduction of the blocks received */
    GATHERS = 2,   /* the output has a block from each rank */
    SCATTERS = 4,  /* the input has a block for each rank */
    FROM_ROOT = 8, /* only the root has an input */
    TO_ROOT = 16,  /* only the root has an output */
    SEND = 32,     /* point to point; `root` is the peer */
    RECV = 64,
};

struct Operation {
    const char *name;
    int flags;
    const void *input;
    void *output;
    size_t count;
    ncclDataType_t dtype;
    ncclComm_t comm;
    cudaStream_t stream;
    ncclRedOp_t op = ncclSum;
    int root = 0;
    double factor = 1; /* for avg and PreMulSum */
    long index = 0;    /* among the collectives, or the sends to or receives from this peer */
    enum { AWAITS_PEERS, AWAITS_DATA, DONE } phase = AWAITS_PEERS;
    Bytes input_before, output_before; /* when the stream reached the operation */

    bool is_p2p() const { return flags & (SEND | RECV); }
    size_t block() const { return count * DTYPES[dtype].nbytes; }
    size_t input_nbytes() const {
        if (flags & RECV || (flags & FROM_ROOT && comm->rank != root)) return 0;
        return block() * (flags & SCATTERS ? comm->size() : 1);
    }
    size_t output_nbytes() const {
        if (flags & SEND || (flags & TO_ROOT && comm->rank != root)) return 0;
        return block() * (flags & GATHERS ? comm->size() : 1);
    }
    vector<Address> peers() const {
        return is_p2p() ? vector<Address>{comm->addresses[root]} : comm->addresses;
    }
    string own_tag(const char *step) const { return step + (name + to_string(index)); }
    string peer_tag(const char *step) const {
        const char *other = flags & SEND ? "ncclRecv" : flags & RECV ? "ncclSend" : name;
        return step + (other + to_string(index));
    }
    string arguments() const {
        string text = "(count=" + to_string(count) + ", dtype=" + DTYPES[dtype].name;
        if (flags & REDUCES) text += string(", op=") + OPS[std::min(op, ncclNumOps)];
        if (flags & (FROM_ROOT | TO_ROOT)) text += ", root=" + to_string(root);
        return text + ")";
    }
    string describe() const { return name + arguments() + " on rank " + to_string(comm->rank); }
};

void check_buffer(const Operation &call, const string &role, const void *buffer, size_t nbytes) {
    if (!nbytes) return;
    if (const char *fault = stand_in_buffer_fault(buffer, nbytes, call.comm->device))
        fail(call.describe() + ": the " + role + " " + fault);
}

void check_buffers(const Operation &call) {
    size_t in_nbytes = call.input_nbytes(), out_nbytes = call.output_nbytes();
    check_buffer(call, "input", call.input, in_nbytes);
    check_buffer(call, "output", call.output, out_nbytes);
    auto in = uintptr_t(call.input), out = uintptr_t(call.output);
    if (std::max(in, out) >= std::min(in + in_nbytes, out + out_nbytes)) return;
    size_t own = call.comm->rank * call.block();
    bool scatters = call.flags & SCATTERS, gathers = call.flags & GATHERS;
    if ((scatters && gathers) || in + scatters * own != out + gathers * own)
        fail(call.describe() + ": input and output overlap, but not in an in-place layout");
}

std::string_view contents(const void *buffer, size_t nbytes) {
    return {static_cast<const char *>(stand_in_usable(buffer)), nbytes};
}

void check_unchanged(const Operation &call) {
    check_buffers(call);
    bool same_input = contents(call.input, call.input_nbytes()) == call.input_before;
    if (!same_input || contents(call.output, call.output_nbytes()) != call.output_before)
        fail(call.describe() + ": the " + (same_input ? "output" : "input") +
             " changed in flight; it was freed and reused, or another stream did not wait");
}

void send_input(Lock &lock, Operation &call) {
    vector<Address> peers = call.peers();
    for (const Bytes &theirs : receive(lock, call.comm, peers, call.peer_tag("ready")))
        if (theirs.find(call.arguments()) == string::npos)
            fail("ranks differ: " + call.describe() + ", but " + theirs);
    Bytes data(contents(call.input, call.input_nbytes()));
    DTYPES[call.dtype].premultiply(data, call.op, call.factor);
    for (size_t rank = 0; rank < peers.size(); rank++)
        post(peers[rank], call.comm->id, call.own_tag("data"),
             data.substr(call.flags & SCATTERS ? rank * call.block() : 0, call.block()));
    call.phase = Operation::AWAITS_DATA;
}

void write_output(Lock &lock, Operation &call) {
    vector<Bytes> parts = receive(lock, call.comm, call.peers(), call.peer_tag("data"));
    Bytes result;
    if (call.flags & REDUCES) result = DTYPES[call.dtype].reduce(parts, call.op);
    else for (const Bytes &part : parts) result += part;
    result.copy(static_cast<char *>(stand_in_usable(call.output)), call.output_nbytes());
    call.phase = Operation::DONE;
}

/* Take the operation's next step if its messages are here. Return whether it did. */
bool advance(Lock &lock, Operation &call) {
    bool sends = call.phase == Operation::AWAITS_PEERS;
    if (call.phase == Operation::DONE) return false;
    if (!received_from_all(call.comm, call.peers(), call.peer_tag(sends ? "ready" : "data")))
        return false;
    check_unchanged(call);
    (sends ? send_input : write_output)(lock, call);
    return true;
}

/* -- groups: operations that progress together, as one kernel --------------------------------- */

struct Kernel {
    vector<Operation> operations;
    long index; /* among the communicator's kernels */
};
thread_local int group_depth = 0;
thread_local vector<Operation> group;

void run_kernel(void *data) {
    std::unique_ptr<Kernel> kernel(static_cast<Kernel *>(data));
    ncclComm_t comm = kernel->operations[0].comm;
    Lock lock(mutex);
    changed.wait(lock, [&] { return comm->aborted || comm->finished == kernel->index; });
    if (comm->aborted) kernel->operations.clear();
    for (Operation &call : kernel->operations) {
        call.input_before = contents(call.input, call.input_nbytes());
        call.output_before = contents(call.output, call.output_nbytes());
        for (Address peer : call.peers())
            post(peer, comm->id, call.own_tag("ready"), call.describe());
    }
    for (size_t steps = 2 * kernel->operations.size(); steps && !comm->aborted;) {
        size_t before = steps;
        for (Operation &call : kernel->operations) steps -= advance(lock, call);
        if (steps == before) changed.wait(lock);
    }
    comm->finished++;
    changed.notify_all();
}

void announce(Operation &call) {
    ncclComm_t comm = call.comm;
    call.index = comm->counters[call.is_p2p() ? call.name + to_string(call.root) : "collective"]++;
    for (Address peer : call.peers()) {
        if (!call.is_p2p() && peer != own_address()) {
            post(peer, comm->id, "call", call.describe());
            match_call(peer, true, {comm->id, call.describe()});
        }
        if (call.index == 0) post(peer, comm->id, call.own_tag("connect"));
    }
}

ncclResult_t launch_group() {
    vector<Operation> operations = std::exchange(group, {});
    if (operations.empty()) return ncclSuccess;
    ncclComm_t comm = operations[0].comm;
    cudaStream_t stream = operations[0].stream;
    stand_in_enter_driver();
    Lock lock(mutex);
    for (Operation &call : operations) {
        if (call.comm != comm || call.stream != stream)
            fail("a group with several communicators or streams is not supported");
        announce(call);
    }
    for (Operation &call : operations)
        if (call.index == 0) receive(lock, comm, call.peers(), call.peer_tag("connect"));
    stand_in_enqueue(stream, run_kernel, new Kernel{std::move(operations), comm->launched++});
    return status_of(comm);
}

ncclResult_t issue(Operation call) {
    ncclComm_t comm = call.comm;
    Lock lock(mutex);
    if (!comm || size_t(call.dtype) >= std::size(DTYPES) || call.root < 0 ||
        call.root >= comm->size() || size_t(call.op) >= ncclNumOps + comm->factors.size())
        return refuse(ncclInvalidArgument, string(call.name) + ": invalid argument");
    if (comm->aborted) return status_of(comm);
    if (comm->destroyed) fail(call.describe() + ": the communicator was finalized or destroyed");
    calls++;
    if (!call.count && !call.is_p2p()) return ncclSuccess; /* NCCL discards empty collectives */
    check_buffers(call);
    call.factor = call.op > ncclAvg ? comm->factors[call.op - ncclNumOps] : 1.0 / comm->size();
    lock.unlock();
    group.push_back(call);
    return group_depth ? ncclSuccess : launch_group();
}

} // namespace

extern "C" {

/* For tests: the operations that this process has issued, and its calls of ncclCommAbort. */
long stand_in_nccl_calls() { return calls; }
long stand_in_nccl_aborts() { return aborts; }

ncclResult_t ncclGetVersion(int *version) { return *version = NCCL_VERSION_CODE, ncclSuccess; }
const char *ncclGetLastError(ncclComm_t) { return last_error; }
const char *ncclGetErrorString(ncclResult_t code) {
    return code == ncclSuccess ? "no error" : code == ncclInvalidUsage ? "invalid usage"
           : code == ncclInvalidArgument ? "invalid argument" : "internal error";
}

/* -- communicators ---------------------------------------------------------------------------- */

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
    *id = {};
    bytes_of(UniqueId{own_address(), random_id()}).copy(id->internal, sizeof *id);
    return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t *result, int size, ncclUniqueId unique, int rank) {
    if (rank < 0 || rank >= size) return refuse(ncclInvalidArgument, "invalid rank");
    auto id = value_at<UniqueId>(&unique);
    ncclComm_t comm = *result = new ncclComm{id.comm, rank};
    cudaGetDevice(&comm->device);
    stand_in_enter_driver();
    Lock lock(mutex);
    post(id.root, id.comm, "join", bytes_of(Member{own_address(), rank, size, comm->device}));
    vector<Bytes> table = receive(lock, comm, {id.root}, "members");
    std::set<int> devices;
    for (int peer = 0; peer < size && !comm->aborted; peer++) {
        auto member = value_at<Member>(table[0].data(), peer);
        comm->addresses.push_back(member.address);
        devices.insert(member.device);
        changed.wait(lock, [&] { return comm->aborted || is_flushed(member.address); });
    }
    if (comm->aborted || devices.size() == size_t(size)) return status_of(comm);
    *result = nullptr;
    return refuse(ncclInvalidUsage, "Duplicate GPU detected: two ranks use the same CUDA device");
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *result, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t *config) {
    if (config && config->blocking == 0) fail("nonblocking communicators are not supported");
    return ncclCommInitRank(result, size, id, rank);
}

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t *result,
                           ncclConfig_t *) {
    struct Choice {
        int color, key;
        uint64_t id; /* the new communicator takes that of its last rank in `comm` */
    };
    Lock lock(mutex);
    string tag = "split" + to_string(comm->counters["split"]++);
    Bytes own = bytes_of(Choice{color, key, random_id()});
    for (Address peer : comm->addresses) post(peer, comm->id, tag, own);
    vector<Bytes> choices = receive(lock, comm, comm->addresses, tag);
    *result = nullptr;
    if (comm->aborted || color == NCCL_SPLIT_NOCOLOR) return status_of(comm);
    ncclComm_t child = *result = new ncclComm{0, 0, comm->device};
    std::set<std::pair<int, int>> order; /* key and old rank */
    for (int rank = 0; rank < comm->size(); rank++) {
        auto choice = value_at<Choice>(choices[rank].data());
        if (choice.color == color) order.insert({choice.key, rank}), child->id = choice.id;
    }
    for (auto [_, rank] : order) {
        if (rank == comm->rank) child->rank = child->size();
        child->addresses.push_back(comm->addresses[rank]);
    }
    return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
    if (!comm) return ncclSuccess;
    Lock lock(mutex);
    comm->destroyed = true;
    changed.wait(lock, [&] { return comm->aborted || comm->finished == comm->launched; });
    return ncclSuccess;
}
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return ncclCommFinalize(comm); }

ncclResult_t ncclCommAbort(ncclComm_t comm) {
    if (!comm) return ncclSuccess;
    Lock lock(mutex);
    aborts++;
    comm->aborted = true;
    for (Address peer : comm->addresses) { /* only for the order check: the peers still hang */
        forget_calls(peer, comm->id);
        post(peer, comm->id, "abort");
    }
    changed.notify_all();
    changed.wait(lock, [&] { return comm->finished == comm->launched; });
    return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t *error) { return *error = ncclSuccess; }
ncclResult_t ncclCommCount(ncclComm_t comm, int *size) { return *size = comm->size(), ncclSuccess; }
ncclResult_t ncclCommUserRank(ncclComm_t comm, int *rank) {
    return *rank = comm->rank, ncclSuccess;
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t *op, void *scalar, ncclDataType_t dtype,
                                      ncclScalarResidence_t residence, ncclComm_t comm) {
    if (residence == ncclScalarDevice) fail("a PreMulSum factor on the device is not supported");
    Lock lock(mutex);
    *op = ncclRedOp_t(ncclNumOps + comm->factors.size());
    comm->factors.push_back(DTYPES[dtype].read(scalar));
    return ncclSuccess;
}
ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

/* -- communication ---------------------------------------------------------------------------- */

ncclResult_t ncclGroupStart() { return group_depth++, ncclSuccess; }
ncclResult_t ncclGroupEnd() {
    if (!group_depth) return refuse(ncclInvalidUsage, "ncclGroupEnd: not in a group");
    return --group_depth ? ncclSuccess : launch_group();
}

ncclResult_t ncclAllReduce(const void *in, void *out, size_t count, ncclDataType_t dtype,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
    return issue({__func__, REDUCES, in, out, count, dtype, comm, stream, op});
}
ncclResult_t ncclReduce(const void *in, void *out, size_t count, ncclDataType_t dtype,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
    return issue({__func__, REDUCES | TO_ROOT, in, out, count, dtype, comm, stream, op, root});
}
ncclResult_t ncclReduceScatter(const void *in, void *out, size_t count, ncclDataType_t dtype,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
    return issue({__func__, REDUCES | SCATTERS, in, out, count, dtype, comm, stream, op});
}
ncclResult_t ncclBroadcast(const void *in, void *out, size_t count, ncclDataType_t dtype, int root,
                           ncclComm_t comm, cudaStream_t stream) {
    return issue({__func__, FROM_ROOT, in, out, count, dtype, comm, stream, ncclSum, root});
}
ncclResult_t ncclBcast(void *buffer, size_t count, ncclDataType_t dtype, int root, ncclComm_t comm,
                       cudaStream_t stream) {
    return ncclBroadcast(buffer, buffer, count, dtype, root, comm, stream);
}
ncclResult_t ncclAllGather(const void *in, void *out, size_t count, ncclDataType_t dtype,
                           ncclComm_t comm, cudaStream_t stream) {
    return issue({__func__, GATHERS, in, out, count, dtype, comm, stream});
}
ncclResult_t ncclGather(const void *in, void *out, size_t count, ncclDataType_t dtype, int root,
                        ncclComm_t comm, cudaStream_t stream) {
    return issue({__func__, GATHERS | TO_ROOT, in, out, count, dtype, comm, stream, ncclSum, root});
}
ncclResult_t ncclAlltoAll(const void *in, void *out, size_t count, ncclDataType_t dtype,
                          ncclComm_t comm, cudaStream_t stream) {
    return issue({__func__, SCATTERS | GATHERS, in, out, count, dtype, comm, stream});
}
ncclResult_t ncclSend(const void *in, size_t count, ncclDataType_t dtype, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
    return issue({__func__, SEND, in, nullptr, count, dtype, comm, stream, ncclSum, peer});
}
ncclResult_t ncclRecv(void *out, size_t count, ncclDataType_t dtype, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
    return issue({__func__, RECV, nullptr, out, count, dtype, comm, stream, ncclSum, peer});
}

/* -- torch's other imports -------------------------------------------------------------------- */

#define MISSING(name) \
    void missing_##name() __asm__(#name); \
    void missing_##name() { fail(#name " is not supported"); }
MISSING(ncclAllGatherConfig) MISSING(ncclAllReduceConfig) MISSING(ncclAlltoAllConfig)
MISSING(ncclBroadcastConfig) MISSING(ncclCommDeregister) MISSING(ncclCommGetUniqueId)
MISSING(ncclCommGrow) MISSING(ncclCommInitAll) MISSING(ncclCommInitRankScalable)
MISSING(ncclCommMemStats) MISSING(ncclCommRegister) MISSING(ncclCommResume) MISSING(ncclCommRevoke)
MISSING(ncclCommShrink) MISSING(ncclCommSuspend) MISSING(ncclCommWindowDeregister)
MISSING(ncclCommWindowRegister) MISSING(ncclDevCommCreate) MISSING(ncclDevCommDestroy)
MISSING(ncclGatherConfig) MISSING(ncclGetLsaMultimemDevicePointer)
MISSING(ncclGetMultimemDeviceLeInfo) MISSING(ncclGetPeerDeviceLeInfo)
MISSING(ncclGetPeerDevicePointer) MISSING(ncclGroupSimulateEnd) MISSING(ncclMemAlloc)
MISSING(ncclMemFree) MISSING(ncclPutSignal) MISSING(ncclReduceConfig)
MISSING(ncclReduceScatterConfig) MISSING(ncclSetEncryption) MISSING(ncclSignal)
MISSING(ncclWaitSignal) MISSING(ncclWinGetUserPtr)

} // extern "C"
