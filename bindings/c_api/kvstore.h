/*
 * The C and C++ API: the KVStore functions of MXNet's C API (c_api.h of MXNet 1.9), with the same names, arguments and
 * semantics, and the few array functions that they need. To port a program, change its include and linker flags.
 *
 *     scripts/build_c_api                            builds libkvstore, and prints how to compile and link
 *     gradkv launch -n 2 -s 2 -- ./program           runs the program as 2 workers, with 2 servers
 *
 * All functions:
 *   - Return 0 on success and -1 on failure; MXGetLastError then has the message. A failed call has sent and changed
 *     nothing, unless stated otherwise.
 *   - May be called from any thread. Every wait has a timeout (KVSTORE_TIMEOUT: 60 s, or 30 min for a busy peer).
 *   - Validate handles: NULL, a freed handle or a handle of the wrong kind is an error, not a crash. Other pointers
 *     must point to as much memory as documented.
 *
 * The library embeds Python in the calling process. The first call starts the interpreter, which takes a moment.
 */
#ifndef KVSTORE_H_
#define KVSTORE_H_

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

typedef void *NDArrayHandle;
typedef void *KVStoreHandle;

/* The message of this thread's last failure, or ""; valid until this thread calls MXGetLastError again. */
const char *MXGetLastError(void);

/*
 * Set environment variables, for programs that get their settings elsewhere. Call it before MXKVStoreCreate.
 * num: the number of variables; keys, vals: their names (DMLC_PS_ROOT_URI, ...) and values.
 */
int MXInitPSEnv(uint32_t num, const char **keys, const char **vals);

/* ---- Arrays: in host memory, C order --------------------------------------------------------------------------- */

/* Element types, numbered as in MXNet. Half precision is passed as 16-bit words. */
enum MXDType {
  MX_FLOAT32 = 0,
  MX_FLOAT64 = 1,
  MX_FLOAT16 = 2,
  MX_UINT8 = 3,
  MX_INT32 = 4,
  MX_INT8 = 5,
  MX_INT64 = 6,
  MX_BOOL = 7,
  MX_INT16 = 8,
  MX_UINT16 = 9,
  MX_UINT32 = 10,
  MX_UINT64 = 11,
  MX_BFLOAT16 = 12
};

/*
 * Create an array of zeros. MXNDArrayCreate uses MX_FLOAT32.
 * shape: ndim lengths; ndim 0 creates a scalar. dev_type: must be 1 (CPU). dev_id and delay_alloc are ignored.
 * dtype: an MXDType. out: receives the handle; free it with MXNDArrayFree.
 */
int MXNDArrayCreate(const uint32_t *shape, uint32_t ndim, int dev_type, int dev_id, int delay_alloc,
                    NDArrayHandle *out);
int MXNDArrayCreateEx(const uint32_t *shape, uint32_t ndim, int dev_type, int dev_id, int delay_alloc, int dtype,
                      NDArrayHandle *out);

/* Free an array. Stores keep copies, so this is allowed at any time, except while another thread uses the array. */
int MXNDArrayFree(NDArrayHandle handle);

/* Copy all elements from data. size: the number of elements (not bytes), which must match the array. */
int MXNDArraySyncCopyFromCPU(NDArrayHandle handle, const void *data, size_t size);

/* Copy all elements to data. size: as above. */
int MXNDArraySyncCopyToCPU(NDArrayHandle handle, void *data, size_t size);

/* Array operations are synchronous, so these return immediately. They exist for compatibility with MXNet. */
int MXNDArrayWaitToRead(NDArrayHandle handle);
int MXNDArrayWaitToWrite(NDArrayHandle handle);
int MXNDArrayWaitAll(void);

/* A pointer to the array's memory, for reading and writing in place; valid until MXNDArrayFree. */
int MXNDArrayGetData(NDArrayHandle handle, void **out_pdata);

/* The number of dimensions and their lengths; the lengths are valid until MXNDArrayFree. */
int MXNDArrayGetShape(NDArrayHandle handle, uint32_t *out_dim, const uint32_t **out_pdata);

/* The element type, an MXDType. */
int MXNDArrayGetDType(NDArrayHandle handle, int *out_dtype);

/* ---- Stores ---------------------------------------------------------------------------------------------------- */

/*
 * Create a store: "local", "device", "dist_sync", "dist_async", ... A dist_* store joins the job described by the
 * environment (gradkv launch sets it), and returns once all processes have joined. out: receives the handle.
 */
int MXKVStoreCreate(const char *type, KVStoreHandle *out);

/*
 * Complete pending pushes, leave the job and free the store. A failure means that an earlier push failed; the store is
 * freed anyway. Remaining stores are freed when the process exits.
 */
int MXKVStoreFree(KVStoreHandle handle);

/*
 * Keys are int, or UTF-8 strings in the functions that end in Ex; 3 and "3" are different keys. num: the number of keys
 * and arrays. A key may occur several times, once for each device's array: pushed arrays are summed, and all pulled
 * arrays receive the value. Arrays must have the shape and type with which the key was initialized. priority: higher
 * priorities are sent first; it never affects results.
 */

/* Create keys with rank 0's values; other ranks wait for them. Every rank must call it. */
int MXKVStoreInit(KVStoreHandle handle, uint32_t num, const int *keys, NDArrayHandle *vals);
int MXKVStoreInitEx(KVStoreHandle handle, uint32_t num, const char **keys, NDArrayHandle *vals);

/* Add values to the sums of the next round. The arrays may be modified as soon as it returns. */
int MXKVStorePush(KVStoreHandle handle, uint32_t num, const int *keys, NDArrayHandle *vals, int priority);
int MXKVStorePushEx(KVStoreHandle handle, uint32_t num, const char **keys, NDArrayHandle *vals, int priority);

/* Write the values into vals. Blocks until they have arrived. */
int MXKVStorePull(KVStoreHandle handle, uint32_t num, const int *keys, NDArrayHandle *vals, int priority);
int MXKVStorePullEx(KVStoreHandle handle, uint32_t num, const char **keys, NDArrayHandle *vals, int priority);

/* Push vals, then pull into outs, in one exchange. vkeys: the vnum keys of vals; okeys: the onum keys of outs, which
 * must be the same keys. An array may be in both lists. */
int MXKVStorePushPull(KVStoreHandle handle, uint32_t vnum, const int *vkeys, uint32_t onum, const int *okeys,
                      NDArrayHandle *vals, NDArrayHandle *outs, int priority);
int MXKVStorePushPullEx(KVStoreHandle handle, uint32_t vnum, const char **vkeys, uint32_t onum, const char **okeys,
                        NDArrayHandle *vals, NDArrayHandle *outs, int priority);

/* Create or overwrite keys with rank 0's vals, then pull into outs. Every rank must call it. Lists are as above. */
int MXKVStoreBroadcast(KVStoreHandle handle, uint32_t vnum, const int *vkeys, uint32_t onum, const int *okeys,
                       NDArrayHandle *vals, NDArrayHandle *outs, int priority);
int MXKVStoreBroadcastEx(KVStoreHandle handle, uint32_t vnum, const char **vkeys, uint32_t onum, const char **okeys,
                         NDArrayHandle *vals, NDArrayHandle *outs, int priority);

/*
 * Compress gradients from the next push on. keys: "type" and the names of the codec's parameters; vals: their values as
 * strings: {"type", "threshold"}, {"2bit", "0.5"}. `gradkv codecs` lists them. Every rank must pass the same arguments.
 */
int MXKVStoreSetGradientCompression(KVStoreHandle handle, uint32_t num_params, const char **keys, const char **vals);

/*
 * Set the optimizer with which the servers (or a local store) update the values. keys: "name" and the names of the
 * optimizer's parameters; vals: their values as strings: {"name", "learning_rate"}, {"sgd", "0.1"}. Every rank must
 * pass the same arguments. Without an optimizer, the sum replaces the value. Not in MXNet's C API, whose servers
 * unpickle a Python object.
 */
int MXKVStoreSetOptimizer(KVStoreHandle handle, uint32_t num_params, const char **keys, const char **vals);

/* Change the optimizer's learning rate before the next round. Not in MXNet's C API. */
int MXKVStoreSetLearningRate(KVStoreHandle handle, double learning_rate);

/*
 * Set a function that updates the values, on "local" and "device" stores. It must modify local in place. The handles
 * recv (the sum) and local (the value) are valid only during the call; it may free them, as MXNet requires.
 * updater is for int keys and str_updater for string keys; either may be NULL. handle is the value of updater_handle.
 */
typedef void(MXKVStoreUpdater)(int key, NDArrayHandle recv, NDArrayHandle local, void *handle);
typedef void(MXKVStoreStrUpdater)(const char *key, NDArrayHandle recv, NDArrayHandle local, void *handle);
int MXKVStoreSetUpdater(KVStoreHandle handle, MXKVStoreUpdater updater, void *updater_handle);
int MXKVStoreSetUpdaterEx(KVStoreHandle handle, MXKVStoreUpdater updater, MXKVStoreStrUpdater str_updater,
                          void *updater_handle);

/* The name passed to MXKVStoreCreate; valid until the process exits. */
int MXKVStoreGetType(KVStoreHandle handle, const char **type);

/* This worker's rank, from 0, and the number of workers. */
int MXKVStoreGetRank(KVStoreHandle handle, int *ret);
int MXKVStoreGetGroupSize(KVStoreHandle handle, int *ret);

/* Whether this process has that role in a job (DMLC_ROLE). Under gradkv launch, a program is always a worker. */
int MXKVStoreIsWorkerNode(int *ret);
int MXKVStoreIsServerNode(int *ret);
int MXKVStoreIsSchedulerNode(int *ret);

/* Block until every worker has called it and all their earlier operations are complete. */
int MXKVStoreBarrier(KVStoreHandle handle);

/*
 * Count the dead processes in the job. node_id: the sum of 1 for the scheduler, 2 for servers, 4 for workers.
 * timeout_sec: the seconds without a heartbeat after which a process counts as dead; 0 uses the job's setting.
 */
int MXKVStoreGetNumDeadNode(KVStoreHandle handle, int node_id, int *number, int timeout_sec);

#ifdef __cplusplus
}
#endif

#endif /* KVSTORE_H_ */
