/* Device memory without a device: a file that is mapped twice.
 *
 * Where a program has it, no access is allowed, so that host code that reads or writes it ends with a
 * segmentation fault; DISTANCE behind it streams do their work. STAND_IN_OPEN=1 allows the access, for
 * what stands for an MPI that takes device pointers. No place is used twice.
 */
#pragma once
#include <fcntl.h>
#include <sys/mman.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>

#include "streams.h"

namespace stand_in {

constexpr size_t DISTANCE = 1ull << 36; /* between the two mappings; as much memory is there */
constexpr size_t GRAIN = 2 << 20;       /* allocations begin at multiples of it */

struct Allocation {
    size_t nbytes;
    bool managed;
    int device;
};
std::mutex memory_lock;
std::map<uintptr_t, Allocation> allocations; /* by address, in device memory */
std::map<uintptr_t, size_t> pinned;          /* host memory that copies need not wait for */
uintptr_t device_begin = 0;
size_t device_used = 0;
int device_file = -1;

void reserve() {
    if (device_begin) return;
    int access = getenv("STAND_IN_OPEN") ? PROT_READ | PROT_WRITE : PROT_NONE;
    device_file = memfd_create("device memory", 0);
    if (device_file < 0 || ftruncate(device_file, DISTANCE)) abort();
    auto *place = mmap(nullptr, 2 * DISTANCE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE,
                       -1, 0);
    if (place == MAP_FAILED) abort();
    device_begin = reinterpret_cast<uintptr_t>(place);
    for (int copy = 0; copy < 2; copy++)
        if (mmap(static_cast<char *>(place) + copy * DISTANCE, DISTANCE,
                 copy ? PROT_READ | PROT_WRITE : access, MAP_SHARED | MAP_FIXED | MAP_NORESERVE,
                 device_file, 0) == MAP_FAILED)
            abort();
}

bool on_device(const void *pointer) {
    auto address = reinterpret_cast<uintptr_t>(pointer);
    return device_begin && address >= device_begin && address < device_begin + DISTANCE;
}

template <typename T> T *usable(T *pointer) { /* where host code may access it */
    if (!on_device(pointer)) return pointer;
    return reinterpret_cast<T *>(reinterpret_cast<uintptr_t>(pointer) + DISTANCE);
}

void *allocate(size_t nbytes, bool managed = false) {
    std::lock_guard<std::mutex> guard(memory_lock);
    reserve();
    size_t rounded = (nbytes + GRAIN - 1) / GRAIN * GRAIN;
    if (device_used + rounded > DISTANCE) return nullptr;
    uintptr_t address = device_begin + device_used;
    device_used += rounded;
    allocations[address] = {nbytes, managed, current_device};
    return reinterpret_cast<void *>(address);
}

int device_of(const void *pointer) {
    std::lock_guard<std::mutex> guard(memory_lock);
    auto after = allocations.upper_bound(reinterpret_cast<uintptr_t>(pointer));
    return after == allocations.begin() ? 0 : (--after)->second.device;
}

bool is_pinned(const void *pointer) {
    std::lock_guard<std::mutex> guard(memory_lock);
    auto address = reinterpret_cast<uintptr_t>(pointer);
    auto after = pinned.upper_bound(address);
    return after != pinned.begin() && (--after, address < after->first + after->second);
}

cudaError_t copy(void *to, const void *from, size_t nbytes, void *stream) {
    void *target = usable(to);
    const void *source = usable(from);
    auto *on = stream_of(stream);
    if (!on_device(from) && !is_pinned(from)) { /* pageable: read before the call returns */
        auto kept = std::make_shared<std::vector<char>>(static_cast<const char *>(source),
                                                        static_cast<const char *>(source) + nbytes);
        on->put([=] { memcpy(target, kept->data(), nbytes); }, false);
    } else {
        on->put([=] { memcpy(target, source, nbytes); }, false);
    }
    if (!on_device(to) && !is_pinned(to)) count_host_wait(), on->mark()->wait();
    return cudaSuccess;
}

struct Shared { /* in a cudaIpcMemHandle_t: how another process opens the memory */
    int process, file;
    size_t offset, nbytes;
};

void *open_shared(const Shared &shared) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/fd/%d", shared.process, shared.file);
    int file = open(path, O_RDWR);
    if (file < 0) return nullptr;
    auto *address = static_cast<char *>(allocate(shared.nbytes));
    int access = getenv("STAND_IN_OPEN") ? PROT_READ | PROT_WRITE : PROT_NONE;
    for (int copy = 0; copy < 2; copy++)
        if (mmap(address + copy * DISTANCE, shared.nbytes, copy ? PROT_READ | PROT_WRITE : access,
                 MAP_SHARED | MAP_FIXED, file, static_cast<off_t>(shared.offset)) == MAP_FAILED)
            return nullptr;
    close(file);
    return address;
}

} // namespace stand_in
