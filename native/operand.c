/* Operands: of the extension module `again`. See again.h.
 *
 * Arrays say where they lie by Python's buffer protocol, tensors by DLPack's table of functions,
 * which torch has from 2.10 on. Either takes a fraction of what their attributes do. */
#include "again.h"

/* Of DLPack, version 1 */
typedef struct {
    void *data;
    struct { int32_t type, id; } device;
    int32_t ndim;
    struct { uint8_t code, bits; uint16_t lanes; } dtype;
    int64_t *shape, *strides; /* in elements */
    uint64_t byte_offset;
} Tensor;
typedef struct {
    struct { uint32_t major, minor; } version;
    void *other[4];
    int (*look)(void *, Tensor *); /* fills in what is said of a tensor; non-zero: an exception */
} Exchange;
enum { HOST = 1 };

static PyObject *tensor_type; /* torch.Tensor: a class made from it may answer otherwise */
static const Exchange *exchange;

PyObject *mt_know_tensors(PyObject *module, PyObject *type)
{
    (void)module;
    if (type == tensor_type) Py_RETURN_TRUE;
    PyObject *capsule = PyObject_GetAttrString(type, "__dlpack_c_exchange_api__");
    const Exchange *found = capsule ? PyCapsule_GetPointer(capsule, "dlpack_exchange_api") : NULL;
    Py_XDECREF(capsule); /* the table is torch's, and stays */
    PyErr_Clear();
    if (found && found->version.major == 1) {
        Py_INCREF(type);
        Py_XDECREF(tensor_type);
        tensor_type = type;
        exchange = found;
    }
    return PyBool_FromLong(type == tensor_type);
}

/* Return zero if the tensor's storage was freed: its address is then only its offset. An address
 * from 1 TiB on cannot be an offset, which saves the call. */
static int has_storage(PyObject *x, const void *address, int itemsize)
{
    if ((uint64_t)(uintptr_t)address >> 40) return 1;
    PyObject *found = PyObject_CallMethodObjArgs(x, s_storage_offset, NULL);
    int64_t offset = found ? PyLong_AsLongLong(found) : -1;
    Py_XDECREF(found);
    return offset >= 0 && (uintptr_t)address > (uint64_t)offset * itemsize;
}

int64_t mt_operand(PyObject *x, void **address)
{
    if ((PyObject *)Py_TYPE(x) != tensor_type) {
        Py_buffer view;
        if (!PyObject_CheckBuffer(x) || PyObject_GetBuffer(x, &view, PyBUF_WRITABLE)) return -1;
        int64_t nbytes = view.len;
        *address = view.buf;
        PyBuffer_Release(&view);
        return nbytes;
    }
    Tensor it;
    if (exchange->look(x, &it) || it.device.type != HOST) return -1;
    int64_t count = 1;
    for (int32_t i = it.ndim; i--; count *= it.shape[i])
        if (it.shape[i] != 1 && it.strides[i] != count) return -1;
    PyObject *negative = no(x, s_requires_grad) ? PyObject_CallMethodObjArgs(x, s_is_neg, NULL)
                                                : NULL;
    Py_XDECREF(negative);
    if (negative != Py_False) return -1;
    *address = (char *)it.data + it.byte_offset;
    return has_storage(x, *address, it.dtype.bits / 8) ? count * it.dtype.bits / 8 : -1;
}
