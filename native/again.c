/* Calls that were made before, while nothing else is under way: made again with little of Python.
 *
 * An optional extension module. Its functions do what methods of Python's do, which each one names,
 * in the case that most calls are: nothing is under way but what rests (see
 * mpitrain/executors/engine/fast_path.py), nobody records, and the exchange calls no MPI. In every
 * other case they change nothing, and return None or call the method: it is Python's that say what
 * is meant. An exchange that has begun and not ended is given to Engine.begun.
 *
 * Python's lock is held, so that no signal's exception comes in between; the engine's is, too, for
 * an exchange lets go of Python's where ranks share cores. */
#include "again.h"

#include "exchange.h"

#include <string.h>

#define DEFINE(name) PyObject *s_##name;
MT_NAMES(DEFINE)

static PyTypeObject *again_type;
static PyObject *nothing, *not_blocking, *trace; /* (), (False,), the module mpitrain.trace */

/* ---- Again: what does a Call, or a Bound ----------------------------------------------------- */

/* What an Again holds: the attribute `name` of what it holds at `of`; the first two are given. */
enum { LANE, OPERATION, ENGINE, SEAT, LOCK, ACQUIRE, RELEASE, PUT_OFF, WORK, CALL, BOOKS, PREPARED,
       ENTRY, HELD };
static const struct { int of; PyObject **name; } found_at[HELD] = {
    [ENGINE] = {LANE, &s_engine}, [SEAT] = {ENGINE, &s_seat}, [LOCK] = {SEAT, &s_lock},
    [ACQUIRE] = {LOCK, &s_acquire}, [RELEASE] = {LOCK, &s_release}, [PUT_OFF] = {SEAT, &s_put_off},
    [WORK] = {OPERATION, &s_work}, [CALL] = {WORK, &s_call}, [BOOKS] = {LANE, &s_books},
    [PREPARED] = {OPERATION, &s_prepared}, [ENTRY] = {PREPARED, &s_entry}};

typedef struct {
    PyObject_HEAD
    PyObject *held[HELD];
    void *address;   /* the operation's */
    uint64_t digest; /* the call's, see control.py */
} Again;

/* Again(lane, operation, digest) */
static int again_init(PyObject *self, PyObject *args, PyObject *names)
{
    PyObject **held = ((Again *)self)->held, *lane, *operation;
    unsigned long long digest;
    (void)names;
    if (held[LANE] || !PyArg_ParseTuple(args, "OOK", &lane, &operation, &digest)) return -1;
    held[LANE] = Py_NewRef(lane);
    held[OPERATION] = Py_NewRef(operation);
    for (int i = ENGINE; i < HELD; i++)
        if (!(held[i] = get(held[found_at[i].of], *found_at[i].name))) return -1;
    if (Py_TYPE(held[BOOKS]) != mt_books_type || Py_TYPE(held[ENTRY]) != mt_entry_type) {
        PyErr_SetString(PyExc_TypeError, "the Books and the Entry are not of this module");
        return -1;
    }
    PyObject *address = get(held[OPERATION], s_address);
    ((Again *)self)->address = address ? PyLong_AsVoidPtr(address) : NULL;
    ((Again *)self)->digest = digest;
    Py_XDECREF(address);
    return PyErr_Occurred() ? -1 : 0;
}

static int again_traverse(PyObject *self, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(self));
    for (int i = 0; i < HELD; i++) Py_VISIT(((Again *)self)->held[i]);
    return 0;
}

static void again_free(PyObject *self)
{
    PyTypeObject *type = Py_TYPE(self);
    PyObject_GC_UnTrack(self);
    for (int i = 0; i < HELD; i++) Py_XDECREF(((Again *)self)->held[i]);
    PyObject_GC_Del(self);
    Py_DECREF(type);
}

/* Do what Engine.submit does, with the lock, to memory at `address`. owner: what has that; None:
 * the operation held does. what: names it in a Work. Return None if it is not to be done here, True
 * if it has ended, else its Work; NULL: an exception. */
static PyObject *begin(Again *self, int which, void *address, PyObject *owner, PyObject *what)
{
    PyObject **held = self->held, *engine = held[ENGINE], *seat = held[SEAT];
    struct mt_call *call = ((Entry *)held[ENTRY])->call;
    if (!(no(engine, s_pending) && no(seat, s_driver) && no(engine, s_broken)
          && no(engine, s__closing) && no(trace, s_on) && mt_settle(engine, seat, NULL)
          && (which == BRIEFLY || !no(seat, s_background))))
        Py_RETURN_NONE;
    call->buffer = address;
    int ended = mt_go((Entry *)held[ENTRY], which);
    if (call->left == MT_NO_MEMORY) { /* nothing has begun: Python's way will say so */
        call->left = NULL;
        Py_RETURN_NONE;
    }
    mt_books_note((Books *)held[BOOKS], held[CALL], self->digest);
    if (ended) Py_RETURN_TRUE;
    PyObject *place = PyLong_FromVoidPtr(address), *waits = which == BRIEFLY ? Py_True : Py_False;
    PyObject *type, *value, *traceback, *work = PyObject_CallMethodObjArgs(
        engine, s_begun, held[LANE], held[OPERATION], waits, place, owner, what, NULL);
    if (!work) {
        PyErr_Fetch(&type, &value, &traceback); /* first: reading an attribute may clear it */
        if (no(engine, s_broken)) /* interrupted before its first line: the engine must know */
            Py_XDECREF(PyObject_CallMethodObjArgs(engine, s_begun, held[LANE], held[OPERATION],
                                                  waits, place, owner, what, NULL));
        PyErr_Restore(type, value, traceback);
    }
    Py_XDECREF(place);
    return work;
}

/* The same, without the lock. */
static PyObject *submit(Again *self, int which, void *address, PyObject *owner, PyObject *what)
{
    PyObject *type, *value, *traceback;
    if (PyObject_Size(self->held[PUT_OFF])) Py_RETURN_NONE;
    PyObject *taken = PyObject_Call(self->held[ACQUIRE], not_blocking, NULL);
    Py_XDECREF(taken);
    if (taken != Py_True) Py_RETURN_NONE;
    PyObject *done = begin(self, which, address, owner, what);
    if (!done) PyErr_Fetch(&type, &value, &traceback);
    Py_XDECREF(PyObject_Call(self->held[RELEASE], nothing, NULL));
    PyErr_Clear(); /* an interrupt may have come before Engine.begun had the lock back */
    if (!done) PyErr_Restore(type, value, traceback);
    return done;
}

/* Do it, and wait for it; return True, or None if it is not to be done here. */
static PyObject *done_to(Again *self, void *address, PyObject *owner)
{
    PyObject *work = submit(self, BRIEFLY, address, owner, Py_None);
    if (!work || work == Py_None || work == Py_True) return work;
    PyObject *done = PyObject_CallMethodObjArgs(work, s_wait, NULL);
    Py_DECREF(work);
    if (!done) return NULL;
    Py_DECREF(done);
    Py_RETURN_TRUE;
}

/* Begin it; return a Work, or None if it is not to be done here. */
static PyObject *begun_on(Again *self, void *address, PyObject *owner, PyObject *what)
{
    PyObject **held = self->held, *work = submit(self, AT_ONCE, address, owner, what);
    if (work != Py_True) return work;
    Py_DECREF(work);
    if (owner == Py_None) {
        work = held[WORK];
        Py_INCREF(work);
    } else {
        PyObject *name = PyObject_IsTrue(what) == 1 ? what : held[CALL];
        work = PyObject_CallFunctionObjArgs((PyObject *)Py_TYPE(held[WORK]), held[ENGINE],
                                            held[LANE], name, owner, Py_None, held[CALL], NULL);
    }
    if (work && PyObject_SetAttr(work, s_ended, Py_True)) Py_CLEAR(work);
    return work;
}

/* do(): Bound.__call__; do(address, owner): Call.do. */
static PyObject *again_do(PyObject *self, PyObject *const *args, Py_ssize_t n)
{
    if (n < 2) return done_to((Again *)self, ((Again *)self)->address, Py_None);
    return done_to((Again *)self, PyLong_AsVoidPtr(args[0]), args[1]);
}

/* start(): Bound.start. */
static PyObject *again_start(PyObject *self, PyObject *none)
{
    (void)none;
    return begun_on((Again *)self, ((Again *)self)->address, Py_None, Py_None);
}

/* Return the Again that `like` has for a call, a borrowed reference, or NULL. like[None] holds the
 * last hit, because building and hashing the key takes a tenth of a short call. */
static PyObject *find_again(PyObject *like, PyObject *lane, PyObject *dtype, int64_t nbytes,
                            PyObject *op, PyObject *algorithm)
{
    PyObject *found = PyDict_GetItemWithError(like, Py_None);
    PyObject *key = found ? PyTuple_GetItem(found, 0) : NULL;
    if (key && PyTuple_GetItem(key, 0) == lane && PyTuple_GetItem(key, 1) == dtype
        && PyLong_AsLongLong(PyTuple_GetItem(key, 2)) == nbytes && PyTuple_GetItem(key, 3) == op
        && PyTuple_GetItem(key, 4) == algorithm)
        return PyTuple_GetItem(found, 1);
    key = Py_BuildValue("OOLOO", lane, dtype, (long long)nbytes, op, algorithm);
    found = key ? PyDict_GetItemWithError(like, key) : NULL;
    PyObject *again = found ? PyTuple_GetItem(found, PyTuple_Size(found) - 1) : NULL;
    PyObject *hit = again ? PyTuple_Pack(2, key, again) : NULL;
    if (!hit || PyDict_SetItem(like, Py_None, hit)) again = NULL;
    Py_XDECREF(hit);
    Py_XDECREF(key);
    return again;
}

/* repeat(like, otherwise, lane, x, op, algorithm, asynchronous, what=None): Caller.repeat, which is
 * `otherwise`. like: {(lane, dtype, bytes, op, algorithm): (..., an Again or None)} */
static PyObject *again_repeat(PyObject *module, PyObject *const *args, Py_ssize_t n)
{
    PyObject *x = args[3], *dtype = NULL;
    PyObject *again = NULL, *what = n > 7 ? args[7] : Py_None, *done = Py_None;
    int asynchronous = PyObject_IsTrue(args[6]); /* -1: it cannot say, and Python's way raises */
    void *address;
    int64_t nbytes = asynchronous < 0 ? -1 : mt_operand(x, &address);
    (void)module;
    if (nbytes >= 0) dtype = get(x, s_dtype);
    if (dtype) again = find_again(args[0], args[2], dtype, nbytes, args[4], args[5]);
    Py_XDECREF(dtype);
    if (again && Py_TYPE(again) == again_type) {
        Py_INCREF(again);
        done = asynchronous ? begun_on((Again *)again, address, x, what)
                            : done_to((Again *)again, address, x);
        Py_DECREF(again);
    }
    if (done != Py_None) return done;
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) return NULL; /* interrupted */
    PyErr_Clear();
    return PyObject_CallFunctionObjArgs(args[1], args[2], x, args[4], args[5], args[6], what, NULL);
}

/* Return where the block of `rank` begins in the operand that has all blocks, in bytes. */
static int64_t offset_of(const struct mt_call *call, int64_t rank)
{
    const struct mt_exchange *what = call->exchange;
    return what->itemsize * (what->bounds ? what->bounds[rank]
                                          : what->count / call->slots->size * rank);
}

/* Copy the sources of `table`: the rank's own to its target, and any others to `spare`. */
static void copy_sources(const struct mt_call *call, int64_t *table, char *spare)
{
    int64_t size = call->slots->size, rank = call->slots->rank;
    for (int64_t j = 0; j < size; j++) {
        int64_t nbytes = table[MT_SENT * size + j], *source = table + MT_SOURCES * size + j;
        if (j != rank && call->exchange->collective == MT_ALL_GATHER) continue;
        char *copy = j == rank ? (char *)(intptr_t)table[MT_TARGETS * size + j] : spare;
        if (*source != (intptr_t)copy) memcpy(copy, (void *)(intptr_t)*source, (size_t)nbytes);
        *source = (intptr_t)copy;
        if (j != rank) spare += nbytes;
    }
}

/* Return the table of blocks for the exchange of `again`, as bytes; NULL if the output has another
 * length, or overlaps the input. Only an all-gather may have its input in its own block. With
 * `copies`, the input is not read after this returns. */
static PyObject *make_table(Again *again, char *input, int64_t given, char *output, int64_t room,
                            int copies)
{
    const struct mt_call *call = ((Entry *)again->held[ENTRY])->call;
    int64_t size = call->slots->size, rank = call->slots->rank;
    int gathers = call->exchange->collective == MT_ALL_GATHER;
    int reduces = call->exchange->collective == MT_REDUCE_SCATTER;
    int64_t own = offset_of(call, rank + 1) - offset_of(call, rank);
    int64_t rows = MT_MISMATCH * size * (int64_t)sizeof(int64_t);
    int64_t head = rows + (int64_t)sizeof(struct mt_mismatch), spare = copies ? given - own : 0;
    int overlaps = input < output + room && output < input + given;
    if (room != (reduces ? own : offset_of(call, size)) || (copies && given > LARGE)) return NULL;
    if (overlaps && !(gathers && input == output + offset_of(call, rank))) return NULL;
    PyObject *made = PyBytes_FromStringAndSize(NULL, head + spare);
    if (!made) return NULL;
    int64_t *table = (int64_t *)(void *)PyBytes_AsString(made);
    for (int64_t j = 0; j < size; j++) {
        int64_t at = offset_of(call, j);
        table[MT_SOURCES * size + j] = (intptr_t)(input + (gathers ? 0 : at));
        table[MT_TARGETS * size + j] = (intptr_t)(output + (reduces ? 0 : at));
        table[MT_SENT * size + j] = table[MT_RECEIVED * size + j] = offset_of(call, j + 1) - at;
    }
    *(struct mt_mismatch *)(table + MT_MISMATCH * size) = (struct mt_mismatch){0};
    if (copies) copy_sources(call, table, (char *)table + head);
    return made;
}

/* repeat_into(like, lane, x, output, key, algorithm, asynchronous, copies): an exchange from `x`
 * into `output`, like an earlier one; see out_of_place.py. Return (True or the Work, the table), or
 * None if it is not to be done here. */
static PyObject *again_repeat_into(PyObject *module, PyObject *const *args, Py_ssize_t n)
{
    PyObject *x = args[2], *output = args[3], *table = NULL, *result = NULL;
    void *from, *to;
    (void)module, (void)n;
    int64_t given = mt_operand(x, &from), room = given < 0 ? -1 : mt_operand(output, &to);
    PyObject *dtype = room < 0 ? NULL : get(x, s_dtype);
    PyObject *other = dtype ? get(output, s_dtype) : NULL;
    PyObject *again = other && other == dtype
                          ? find_again(args[0], args[1], dtype, given, args[4], args[5]) : NULL;
    Py_XDECREF(dtype);
    Py_XDECREF(other);
    /* An engine that has shut down has freed the slots, which make_table reads. */
    if (again && Py_TYPE(again) == again_type && no(((Again *)again)->held[ENGINE], s__closing))
        table = make_table((Again *)again, from, given, to, room, args[7] == Py_True);
    PyObject *owner = table ? PyTuple_Pack(4, table, x, output, again) : NULL;
    if (!owner) {
        Py_XDECREF(table);
        if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) return NULL;
        PyErr_Clear();
        Py_RETURN_NONE;
    }
    void *address = PyBytes_AsString(table);
    PyObject *done = args[6] == Py_True ? begun_on((Again *)again, address, owner, Py_None)
                                        : done_to((Again *)again, address, owner);
    if (done) result = done == Py_None ? Py_NewRef(done) : PyTuple_Pack(2, done, table);
    Py_XDECREF(done);
    Py_DECREF(owner);
    Py_DECREF(table);
    return result;
}

/* address(x): where `x` begins, or None; as the functions of `address_in` in spans.py. */
static PyObject *again_address(PyObject *module, PyObject *x)
{
    void *address;
    (void)module;
    if (mt_operand(x, &address) >= 0) return PyLong_FromVoidPtr(address);
    if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) return NULL;
    PyErr_Clear();
    Py_RETURN_NONE;
}

/* ---- the module ------------------------------------------------------------------------------ */

static PyMethodDef again_methods[] = {
    {"do", (PyCFunction)(void *)again_do, METH_FASTCALL, NULL},
    {"start", again_start, METH_NOARGS, NULL},
    {0}};
static PyMethodDef functions[] = {
    {"repeat", (PyCFunction)(void *)again_repeat, METH_FASTCALL, NULL},
    {"repeat_into", (PyCFunction)(void *)again_repeat_into, METH_FASTCALL, NULL},
    {"wait", (PyCFunction)(void *)mt_wait, METH_FASTCALL, NULL},
    {"address", again_address, METH_O, NULL},
    {"know_tensors", mt_know_tensors, METH_O, NULL},
    {0}};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "again", NULL, -1, functions,
                                        NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit_again(void)
{
    PyType_Slot slots[] = {{Py_tp_init, again_init}, {Py_tp_methods, again_methods},
                           {Py_tp_traverse, again_traverse}, {Py_tp_dealloc, again_free},
                           {0, NULL}};
    PyType_Spec spec = {"mpitrain.Again", sizeof(Again), 0,
                        Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC, slots};
    PyObject *module = PyModule_Create(&definition);
#define INTERN(name) s_##name = PyUnicode_InternFromString(#name);
    MT_NAMES(INTERN)
    nothing = PyTuple_New(0);
    not_blocking = PyTuple_Pack(1, Py_False);
    trace = PyImport_ImportModule("mpitrain.trace");
    again_type = (PyTypeObject *)PyType_FromSpec(&spec);
    if (!module || !trace || !again_type || mt_books_make(module) || mt_entry_make(module)
        || PyModule_AddObjectRef(module, "Again", (PyObject *)again_type)
        || PyModule_AddIntConstant(module, "abi", MT_ABI))
        return NULL;
    return module;
}
