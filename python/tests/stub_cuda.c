// Stands in for the CUDA runtime and cuBLAS. See stub_cuda.py.
//
// Device memory is host memory, and kernels do nothing. A function omits the trailing parameters
// that it does not read.
#define _GNU_SOURCE
#include <driver_types.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>

#define SUCCEEDS(name) \
    int name() { return cudaSuccess; }
// Defines a function that stores `value` in its first parameter.
#define RETURNS(name, type, value) \
    int name(type *result) { \
        *result = value; \
        return cudaSuccess; \
    }

enum { DEVICES = 2, STREAMS = 512, LABEL_BYTES = 96 };
// A program that polls must also see work that is not done yet.
enum { QUERIES_UNTIL_DONE = 8 };
// The speed of PCIe 4, and the time of a small kernel.
enum { BYTES_PER_NS = 25, COPY_NS = 8000, KERNEL_NS = 3000 };

// stub_library.py has the same fields.
struct {
    int64_t launches, replays, products, uploads, downloads, pageable, bytes, waits, stalls;
    int64_t hazards, races, contexts, waited_ns, hidden_ns;
    int64_t product_ns, launch_ns, skips_values;
    void (*on_wait)(void);
    void (*on_captured_copy)(void *to, void *from, size_t size, int kind);
    char first_fault[4 * LABEL_BYTES];
} stub;

static pthread_mutex_t lock = PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;
static __thread int current_device, last_error;
// While this is set, stub_cuda.py computes the values and reports the accesses.
static __thread bool is_in_operator;
// The operator that is running, and the line that called it.
static __thread char label[LABEL_BYTES];

void stub_enter(bool is_inside, const char *operator) {
    is_in_operator = is_inside;
    snprintf(label, sizeof label, "%s", operator);
}

static int fail(int error) { return last_error = error; }

#define FAULT(counter, ...) \
    do { \
        stub.counter++; \
        if (!*stub.first_fault) snprintf(stub.first_fault, sizeof stub.first_fault, __VA_ARGS__); \
    } while (0)

// A program without Python gets the library through LD_PRELOAD, and reports to this file.
__attribute__((destructor)) static void write_report(void) {
    const char *path = getenv("STUB_CUDA_REPORT");
    FILE *file = path && stub.contexts ? fopen(path, "w") : NULL;
    if (!file) return;
    fprintf(file,
            "{\"launches\": %ld, \"uploads\": %ld, \"downloads\": %ld, \"pageable\": %ld, "
            "\"bytes\": %ld, \"waits\": %ld, \"hazards\": %ld, \"races\": %ld}\n",
            stub.launches, stub.uploads, stub.downloads, stub.pageable, stub.bytes, stub.waits,
            stub.hazards, stub.races);
    fclose(file);
}

// Time

static pthread_t main_thread;
static clockid_t main_clock;

__attribute__((constructor)) static void find_main_thread(void) {
    main_thread = pthread_self();
    pthread_getcpuclockid(main_thread, &main_clock);
}

static bool is_main_thread(void) { return pthread_equal(pthread_self(), main_thread); }

// The main thread is blocked while the autograd threads run the backward pass.
static bool blocks_main_thread(void) {
    char name[16] = "";
    pthread_getname_np(pthread_self(), name, sizeof name);
    return is_main_thread() || !strncmp(name, "pt_autograd", strlen("pt_autograd"));
}

static int64_t main_cpu_ns(void) {
    struct timespec time;
    clock_gettime(main_clock, &time);
    return time.tv_sec * 1000000000ll + time.tv_nsec;
}

// Returns the main thread's CPU time, plus the time that it would spend in the driver and in waits.
int64_t stub_now(void) {
    return main_cpu_ns() - stub.hidden_ns + stub.waited_ns + stub.launches * stub.launch_ns;
}

// Stops or resumes `stub_now`, around work that a GPU would do.
static void hide(bool hides) {
    static int depth;
    static int64_t since;
    if (!is_main_thread()) return;
    if (hides && !depth++) since = main_cpu_ns();
    if (!hides && !--depth) stub.hidden_ns += main_cpu_ns() - since;
}

// Memory

enum { PINNED = -1, PAGEABLE = -2, FREED = -3 };

typedef struct Block {
    struct Block *next;
    char *start;
    size_t size;
    // A device, or one of the constants above.
    int owner;
} Block;

static Block *blocks;

static Block *block_of(const char *address) {
    for (Block *block = blocks; block; block = block->next) {
        bool contains = (size_t)(address - block->start) < block->size;
        if (contains && block->owner != PAGEABLE) return block;
    }
    return NULL;
}

static int owner_of(const char *address) {
    Block *block = block_of(address);
    return block ? block->owner : PAGEABLE;
}

static int add_block(char *start, size_t size, int owner) {
    Block *block = malloc(sizeof *block);
    pthread_mutex_lock(&lock);
    *block = (Block){blocks, start, size, owner};
    blocks = block;
    stub.contexts |= 1 << current_device;
    pthread_mutex_unlock(&lock);
    return cudaSuccess;
}

// Streams, and the order of their work

// For each stream, the number of its operations that are known to have ended. This is a vector
// clock (Fidge 1988, Mattern 1989).
typedef struct {
    int64_t ended[STREAMS];
} Clock;

typedef struct Access {
    struct Access *older;
    const char *start, *end;
    int64_t number;
    bool writes;
    char label[LABEL_BYTES];
} Access;

// A copy from or to pinned memory, which stays in flight until the host has waited for it.
typedef struct Copy {
    struct Copy *next;
    int64_t number;
    char *host;
    size_t size;
    bool is_upload;
    char label[LABEL_BYTES];
    char data[];
} Copy;

typedef struct {
    int index, device;
    bool is_used, is_capturing;
    // The time at which the stream is idle, by `stub_now`.
    int64_t idle_at;
    // The number of its latest kernel.
    int64_t last_launch;
    Clock clock;
    Access *newest_access;
    Copy *first_copy, *last_copy;
} Stream;

typedef struct {
    Stream *stream;
    Clock clock;
    int64_t time;
    int queries;
    bool is_captured;
} Event;

typedef struct {
    int64_t other_ns, products;
} Graph;

static Stream default_streams[DEVICES], *streams[STREAMS], *last_launched;
static int stream_count;
static Clock host_clock;
static struct {
    Graph *graph;
    pthread_t thread;
    int mode;
} capture;
static __thread int thread_capture_mode = cudaStreamCaptureModeGlobal;

static Stream *stream_of(void *handle) {
    bool is_default = (uintptr_t)handle <= (uintptr_t)cudaStreamPerThread;
    Stream *stream = is_default ? &default_streams[current_device] : handle;
    pthread_mutex_lock(&lock);
    // PyTorch creates hundreds of streams, so only those in use get a place in the clocks.
    if (!stream->is_used) {
        if (stream_count == STREAMS) abort();
        if (is_default) stream->device = current_device;
        stream->is_used = true;
        stream->index = stream_count;
        streams[stream_count++] = stream;
    }
    pthread_mutex_unlock(&lock);
    return stream;
}

static void merge(Clock *clock, const Clock *other) {
    for (int index = 0; index < stream_count; index++) {
        if (other->ended[index] > clock->ended[index]) clock->ended[index] = other->ended[index];
    }
}

// Adds an operation to a stream, and returns its number.
static int64_t issue(Stream *stream) {
    merge(&stream->clock, &host_clock);
    return ++stream->clock.ended[stream->index];
}

// Notes that the next operation of a stream reads or writes some bytes. It races with an access
// by another stream that is not known to have ended.
void stub_access(void *handle, const char *start, size_t size, bool writes) {
    Stream *stream = stream_of(handle);
    Access *own = malloc(sizeof *own);
    pthread_mutex_lock(&lock);
    *own = (Access){stream->newest_access, start, start + size, issue(stream), writes};
    strcpy(own->label, label);
    stream->newest_access = own;
    if (owner_of(start) == FREED) FAULT(races, "%s uses memory that was freed", label);
    for (int index = 0; index < stream_count; index++) {
        Access *other = streams[index]->newest_access;
        for (; other && other->number > stream->clock.ended[index]; other = other->older) {
            if ((writes || other->writes) && start < other->end && other->start < own->end) {
                FAULT(races, "%s %s memory that %s may still be %s on another stream", label,
                      writes ? "writes" : "reads", other->label,
                      other->writes ? "writing" : "reading");
            }
        }
    }
    pthread_mutex_unlock(&lock);
}

static void end_copies(Stream *stream, int64_t ended) {
    while (stream->first_copy && stream->first_copy->number <= ended) {
        Copy *copy = stream->first_copy;
        if (!copy->is_upload) {
            memcpy(copy->host, copy->data, copy->size);
        } else if (memcmp(copy->host, copy->data, copy->size)) {
            FAULT(hazards, "the source of %s was changed while it was in flight", copy->label);
        }
        stream->first_copy = copy->next;
        free(copy);
    }
}

static void forget_accesses(Stream *stream, int64_t ended) {
    Access **link = &stream->newest_access;
    while (*link && (*link)->number > ended) link = &(*link)->older;
    while (*link) {
        Access *access = *link;
        *link = access->older;
        free(access);
    }
}

// Lets the host know that the operations of `clock` have ended.
static int observe(const Clock *clock) {
    pthread_mutex_lock(&lock);
    hide(true);
    merge(&host_clock, clock);
    for (int index = 0; index < stream_count; index++) {
        end_copies(streams[index], host_clock.ended[index]);
        forget_accesses(streams[index], host_clock.ended[index]);
    }
    hide(false);
    pthread_mutex_unlock(&lock);
    return cudaSuccess;
}

// Returns whether a capture forbids this thread to wait, to poll and to allocate.
static bool is_restricted(void) {
    if (!capture.graph || capture.mode == cudaStreamCaptureModeRelaxed) return false;
    if (thread_capture_mode == cudaStreamCaptureModeRelaxed) return false;
    return pthread_equal(pthread_self(), capture.thread) ||
           (capture.mode == cudaStreamCaptureModeGlobal && thread_capture_mode == capture.mode);
}

static int wait_for(const Clock *clock, int64_t time) {
    if (is_restricted()) return fail(cudaErrorStreamCaptureUnsupported);
    observe(clock);
    if (!blocks_main_thread()) return cudaSuccess;
    stub.waits++;
    if (last_launched) {
        int index = last_launched->index;
        stub.stalls += clock->ended[index] >= last_launched->last_launch;
    }
    if (stub.on_wait) stub.on_wait();
    int64_t remaining = time - stub_now();
    if (remaining > 0) stub.waited_ns += remaining;
    return cudaSuccess;
}

static void occupy(Stream *stream, int64_t ns) {
    if (stream->is_capturing) {
        capture.graph->other_ns += ns;
    } else if (stub.product_ns) {
        int64_t now = stub_now();
        stream->idle_at = (stream->idle_at > now ? stream->idle_at : now) + ns;
    }
}

static int launch(void *handle, int64_t other_ns, int64_t products) {
    Stream *stream = stream_of(handle);
    if (stream->is_capturing) {
        capture.graph->products += products;
    } else {
        pthread_mutex_lock(&lock);
        stub.launches++;
        stub.products += products;
        stream->last_launch = issue(stream);
        last_launched = stream;
        pthread_mutex_unlock(&lock);
        other_ns += products * stub.product_ns;
    }
    occupy(stream, other_ns);
    return cudaSuccess;
}

int cudaStreamCreateWithPriority(Stream **stream) {
    *stream = calloc(1, sizeof(Stream));
    (*stream)->device = current_device;
    return cudaSuccess;
}

int cudaStreamSynchronize(void *handle) {
    Stream *stream = stream_of(handle);
    if (stream->is_capturing) return fail(cudaErrorStreamCaptureUnsupported);
    return wait_for(&stream->clock, stream->idle_at);
}

int cudaDeviceSynchronize(void) {
    Clock clock = {0};
    int64_t time = 0;
    for (int index = 0; index < stream_count; index++) {
        if (streams[index]->device != current_device) continue;
        merge(&clock, &streams[index]->clock);
        if (streams[index]->idle_at > time) time = streams[index]->idle_at;
    }
    return wait_for(&clock, time);
}

int cudaStreamQuery(void *handle) { return observe(&stream_of(handle)->clock); }

RETURNS(cudaEventCreateWithFlags, Event *, calloc(1, sizeof(Event)))

int cudaEventDestroy(Event *event) {
    free(event);
    return cudaSuccess;
}

int cudaEventRecord(Event *event, void *handle) {
    Stream *stream = stream_of(handle);
    *event = (Event){stream, stream->clock, stream->idle_at, .is_captured = stream->is_capturing};
    return cudaSuccess;
}

int cudaEventRecordWithFlags(Event *event, void *handle) { return cudaEventRecord(event, handle); }

int cudaEventSynchronize(Event *event) {
    if (event->is_captured) return fail(cudaErrorCapturedEvent);
    return event->stream ? wait_for(&event->clock, event->time) : cudaSuccess;
}

int cudaEventQuery(Event *event) {
    if (is_restricted()) return fail(cudaErrorStreamCaptureUnsupported);
    if (!event->stream) return cudaSuccess;
    int index = event->stream->index;
    bool is_pending = event->clock.ended[index] > host_clock.ended[index];
    if (is_pending && ++event->queries < QUERIES_UNTIL_DONE) return cudaErrorNotReady;
    if (stub.product_ns && event->time > stub_now()) return cudaErrorNotReady;
    return observe(&event->clock);
}

int cudaStreamWaitEvent(void *handle, Event *event) {
    Stream *stream = stream_of(handle);
    if (!event->stream) return cudaSuccess;
    if (event->is_captured && capture.graph) {
        if (stream == &default_streams[stream->device]) return fail(cudaErrorStreamCaptureImplicit);
        stream->is_capturing = true;
        return cudaSuccess;
    }
    if (stream->is_capturing) return fail(cudaErrorStreamCaptureIsolation);
    pthread_mutex_lock(&lock);
    merge(&stream->clock, &event->clock);
    if (event->time > stream->idle_at) stream->idle_at = event->time;
    pthread_mutex_unlock(&lock);
    return cudaSuccess;
}

int cudaEventElapsedTime(float *ms, Event *first, Event *last) {
    *ms = (last->time - first->time) / 1e6;
    return cudaSuccess;
}

SUCCEEDS(cudaStreamDestroy)

// Allocations and copies

static int allocate(char **address, size_t size, int owner) {
    if (is_restricted()) return fail(cudaErrorStreamCaptureUnsupported);
    *address = mmap(NULL, size + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (*address == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
    return add_block(*address, size + 1, owner);
}

int cudaMalloc(char **address, size_t size) { return allocate(address, size, current_device); }

int cudaHostAlloc(char **address, size_t size) { return allocate(address, size, PINNED); }

// The addresses stay mapped and are not used again, so that a later access can be reported.
int cudaFree(char *address) {
    Block *block = block_of(address);
    if (!block) return cudaSuccess;
    int error = cudaDeviceSynchronize();
    block->owner = FREED;
    madvise(block->start, block->size, MADV_DONTNEED);
    return error;
}

int cudaFreeHost(char *address) { return cudaFree(address); }

int cudaHostRegister(char *address, size_t size) { return add_block(address, size, PINNED); }

int cudaHostUnregister(char *address) {
    Block *block = block_of(address);
    if (!block) return fail(cudaErrorHostMemoryNotRegistered);
    block->owner = PAGEABLE;
    return cudaSuccess;
}

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, char *address) {
    int owner = owner_of(address);
    attributes->type = owner >= 0        ? cudaMemoryTypeDevice
                       : owner == PINNED ? cudaMemoryTypeHost
                                         : cudaMemoryTypeUnregistered;
    attributes->device = owner >= 0 ? owner : 0;
    attributes->devicePointer = attributes->hostPointer = address;
    return cudaSuccess;
}

// Gradients get small numbers. Flags, which travel before or after them, must be zero.
static void make_up_values(float *values, size_t size) {
    enum { MARGIN = 256 };
    size_t count = size / sizeof(float);
    hide(true);
    for (size_t index = 0; index < count; index++) {
        bool is_flag = index < MARGIN || index + MARGIN >= count;
        values[index] = is_flag ? 0 : 1e-6f * ((int)(index % 31) - 15);
    }
    memset(values + count, 0, size % sizeof(float));
    hide(false);
}

static void start_copy(Stream *stream, char *to, char *from, size_t size, bool is_upload) {
    Copy *copy = malloc(sizeof *copy + size);
    pthread_mutex_lock(&lock);
    *copy = (Copy){NULL, issue(stream), is_upload ? from : to, size, is_upload};
    strcpy(copy->label, label);
    memcpy(copy->data, from, size);
    *(stream->first_copy ? &stream->last_copy->next : &stream->first_copy) = copy;
    stream->last_copy = copy;
    if (is_upload) {
        memcpy(to, from, size);
    } else {
        memset(to, 0xff, size);  // NaN
    }
    pthread_mutex_unlock(&lock);
}

int cudaMemcpyAsync(char *to, char *from, size_t size, int kind, void *handle) {
    Stream *stream = stream_of(handle);
    bool has_values = !is_in_operator && !stub.skips_values;
    if (kind > cudaMemcpyDeviceToHost) {
        if (has_values) memmove(to, from, size);
        return launch(handle, KERNEL_NS, 0);
    }
    bool is_upload = kind == cudaMemcpyHostToDevice;
    bool is_pinned = owner_of(is_upload ? from : to) == PINNED;
    if (stream->is_capturing) {
        if (!is_pinned) return fail(cudaErrorStreamCaptureUnsupported);
        if (!is_in_operator && stub.on_captured_copy) stub.on_captured_copy(to, from, size, kind);
        return cudaSuccess;
    }
    ++*(is_upload ? &stub.uploads : &stub.downloads);
    stub.bytes += size;
    stub.pageable += !is_pinned;
    occupy(stream, COPY_NS + size / BYTES_PER_NS);
    if (has_values && (is_pinned || is_upload)) stub_access(handle, to, size, true);
    if (has_values && (is_pinned || !is_upload)) stub_access(handle, from, size, false);
    if (is_in_operator && !is_upload) {
        // The operator reads the size of its result, which its kernel has not computed.
        memset(to, 0, size);
    } else if (!is_pinned) {
        memcpy(to, from, size);
    } else if (!stub.skips_values) {
        start_copy(stream, to, from, size, is_upload);
    } else if (!is_upload) {
        make_up_values((float *)to, size);
    }
    return cudaSuccess;
}

int cudaMemcpyPeerAsync(char *to, int target, char *from, int source, size_t size, void *stream) {
    return cudaMemcpyAsync(to, from, size, cudaMemcpyDeviceToDevice, stream);
}

int cudaMemsetAsync(void *to, int value, size_t size, void *stream) {
    if (!is_in_operator && !stub.skips_values) memset(to, value, size);
    return launch(stream, KERNEL_NS, 0);
}

// Graphs. stub_cuda.py records and repeats their operations.

int cudaStreamBeginCapture(void *handle, int mode) {
    capture = (typeof(capture)){calloc(1, sizeof(Graph)), pthread_self(), mode};
    stream_of(handle)->is_capturing = true;
    return cudaSuccess;
}

int cudaStreamEndCapture(void *handle, Graph **graph) {
    *graph = capture.graph;
    capture.graph = NULL;
    for (int index = 0; index < stream_count; index++) streams[index]->is_capturing = false;
    return cudaSuccess;
}

int cudaStreamIsCapturing(void *handle, int *status) {
    *status = stream_of(handle)->is_capturing;
    return cudaSuccess;
}

int cudaStreamGetCaptureInfo(void *handle, int *status, uint64_t *id) {
    if (id) *id = (uintptr_t)capture.graph;
    return cudaStreamIsCapturing(handle, status);
}

int cudaThreadExchangeStreamCaptureMode(int *mode) {
    int previous = thread_capture_mode;
    thread_capture_mode = *mode;
    *mode = previous;
    return cudaSuccess;
}

int cudaGraphGetNodes(Graph *graph, void *nodes, size_t *count) {
    *count = 1;
    return cudaSuccess;
}

int cudaGraphInstantiateWithFlags(Graph **executable, Graph *graph) {
    *executable = graph;
    return cudaSuccess;
}

int cudaGraphLaunch(Graph *graph, void *stream) {
    stub.replays++;
    return launch(stream, graph->other_ns, graph->products);
}

SUCCEEDS(cudaGraphDestroy)
SUCCEEDS(cudaGraphExecDestroy)

// Kernels

static __thread struct {
    dim3 grid, block;
    size_t shared;
    void *stream;
} configuration;

void *__cudaRegisterFatBinary(void) { return &stub; }

int __cudaGetKernel(void **kernel, void *function) {
    *kernel = function;
    return cudaSuccess;
}

int __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, void *stream) {
    configuration = (typeof(configuration)){grid, block, shared, stream};
    return cudaSuccess;
}

int __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared, void **stream) {
    *grid = configuration.grid;
    *block = configuration.block;
    *shared = configuration.shared;
    *stream = configuration.stream;
    return cudaSuccess;
}

int __cudaLaunchKernel(void *kernel, dim3 grid, dim3 block, void **arguments, size_t shared,
                       void *stream) {
    bool is_empty = !grid.x || !grid.y || !grid.z || !block.x;
    bool is_too_large = grid.y > 65535 || grid.z > 65535;
    if (is_empty || is_too_large) return fail(cudaErrorInvalidConfiguration);
    return launch(stream, KERNEL_NS, 0);
}

int cudaLaunchKernelExC(cudaLaunchConfig_t *given) { return launch(given->stream, KERNEL_NS, 0); }

int cudaPeekAtLastError(void) { return last_error; }

int cudaGetLastError(void) {
    int error = last_error;
    last_error = cudaSuccess;
    return error;
}

RETURNS(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, int, 4)
RETURNS(cudaFuncGetAttributes, struct cudaFuncAttributes,
        ((struct cudaFuncAttributes){
            .maxThreadsPerBlock = 1024, .ptxVersion = 80, .binaryVersion = 80}))
SUCCEEDS(cudaFuncSetAttribute)
SUCCEEDS(__cudaRegisterFunction)
SUCCEEDS(__cudaRegisterVar)
SUCCEEDS(__cudaRegisterFatBinaryEnd)
SUCCEEDS(__cudaUnregisterFatBinary)

// Devices

static const struct cudaDeviceProp A100 = {
    .name = "Stub A100",
    .major = 8,
    .totalGlobalMem = 40ull << 30,
    .multiProcessorCount = 108,
    .warpSize = 32,
    .maxThreadsPerBlock = 1024,
    .maxThreadsDim = {1024, 1024, 64},
    .maxGridSize = {INT32_MAX, 65535, 65535},
    .maxThreadsPerMultiProcessor = 2048,
    .maxBlocksPerMultiProcessor = 32,
    .sharedMemPerBlock = 49152,
    .sharedMemPerBlockOptin = 166912,
    .sharedMemPerMultiprocessor = 167936,
    .regsPerBlock = 65536,
    .regsPerMultiprocessor = 65536,
    .l2CacheSize = 40 << 20,
    .unifiedAddressing = 1,
};

int cudaDeviceGetAttribute(int *value, int name) {
    switch (name) {
    case cudaDevAttrMultiProcessorCount: *value = A100.multiProcessorCount; break;
    case cudaDevAttrMaxGridDimX: *value = A100.maxGridSize[0]; break;
    case cudaDevAttrComputeCapabilityMajor: *value = A100.major; break;
    case cudaDevAttrComputeCapabilityMinor: *value = A100.minor; break;
    case cudaDevAttrWarpSize: *value = A100.warpSize; break;
    default: *value = A100.sharedMemPerBlock;
    }
    return cudaSuccess;
}

int cudaSetDevice(int device) {
    if (device >= DEVICES) return fail(cudaErrorInvalidDevice);
    current_device = device;
    stub.contexts |= 1 << device;
    return cudaSuccess;
}

int cudaMemGetInfo(size_t *unused, size_t *total) {
    *unused = *total = A100.totalGlobalMem;
    return cudaSuccess;
}

int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
    *least = 0;
    *greatest = -5;
    return cudaSuccess;
}

static int succeed(void) { return cudaSuccess; }

int cudaGetDriverEntryPointByVersion(char *name, void **function, int version, uint64_t flags,
                                     int *status) {
    *function = succeed;
    if (status) *status = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
    *flags = 0;
    *is_active = stub.contexts >> device & 1;
    return cudaSuccess;
}

RETURNS(cudaGetDeviceProperties, struct cudaDeviceProp, A100)
RETURNS(cudaGetDeviceCount, int, DEVICES)
RETURNS(cudaGetDevice, int, current_device)
RETURNS(cudaDriverGetVersion, int, 13000)
RETURNS(cudaRuntimeGetVersion, int, 13000)
RETURNS(cudaDeviceCanAccessPeer, int, false)
RETURNS(cuCtxGetCurrent, void *, &stub)
SUCCEEDS(cuCtxSetCurrent)
SUCCEEDS(cuDevicePrimaryCtxRetain)

// cuBLAS

static __thread void *blas_stream;

#define PRODUCT(name) \
    int name() { return launch(blas_stream, 0, 1); }

int cublasSetStream_v2(void *handle, void *stream) {
    blas_stream = stream;
    return cudaSuccess;
}

int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c,
                                   void *d, void *preference, int wanted, void *found, int *count) {
    *count = 1;
    return cudaSuccess;
}

RETURNS(cublasCreate_v2, void *, &stub)
RETURNS(cublasLtMatmulDescCreate, void *, &stub)
RETURNS(cublasLtMatmulPreferenceCreate, void *, &stub)
RETURNS(cublasLtMatrixLayoutCreate, void *, &stub)
PRODUCT(cublasLtMatmul)
PRODUCT(cublasSgemm_v2)
PRODUCT(cublasDgemm_v2)
PRODUCT(cublasSgemmEx)
PRODUCT(cublasGemmEx)
PRODUCT(cublasSgemmStridedBatched)
PRODUCT(cublasDgemmStridedBatched)
PRODUCT(cublasGemmStridedBatchedEx)
PRODUCT(cublasSgemv_v2)
PRODUCT(cublasDgemv_v2)
PRODUCT(cublasSdot_v2)
PRODUCT(cublasDdot_v2)
PRODUCT(cublasDotEx)
SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasGetMathMode)
SUCCEEDS(cublasSetWorkspace_v2)
SUCCEEDS(cublasGetPointerMode_v2)
SUCCEEDS(cublasSetPointerMode_v2)
SUCCEEDS(cublasLtMatmulDescDestroy)
SUCCEEDS(cublasLtMatmulDescSetAttribute)
SUCCEEDS(cublasLtMatmulPreferenceDestroy)
SUCCEEDS(cublasLtMatmulPreferenceSetAttribute)
SUCCEEDS(cublasLtMatrixLayoutDestroy)
SUCCEEDS(cublasLtMatrixLayoutSetAttribute)
