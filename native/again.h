/* What the files of the extension module `again` share. See again.c. */
#ifndef MT_AGAIN_H
#define MT_AGAIN_H

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030e0000 /* one file serves every Python from 3.14 on */
#include <Python.h>

#include "runner.h"
#include "slots.h"

/* ---- attributes ------------------------------------------------------------------------------ */

#define MT_NAMES(name) \
    name(_closing) name(acquire) name(address) name(background) name(begun) name(books) \
    name(broken) name(call) name(claims) name(driver) name(dtype) name(ended) name(engine) \
    name(entry) name(is_neg) name(lane) name(lock) name(on) name(pending) name(prepared) \
    name(put_off) name(release) name(requires_grad) name(resting) name(seat) name(wait) \
    name(storage_offset) name(waited) name(work)
#define MT_EXTERN(name) extern PyObject *s_##name;
MT_NAMES(MT_EXTERN)

/* Return the attribute `name` of `owner`, a new reference; NULL if there is none, or no owner. */
static inline PyObject *get(PyObject *owner, PyObject *name)
{
    return owner ? PyObject_GetAttr(owner, name) : NULL;
}

/* Say whether an attribute is there and is None, False or 0. */
static inline int no(PyObject *owner, PyObject *name)
{
    PyObject *value = get(owner, name);
    int truth = value ? PyObject_IsTrue(value) : -1;
    Py_XDECREF(value);
    return truth == 0;
}

/* ---- Books ----------------------------------------------------------------------------------- */

/* Which calls a lane has had: what mpitrain/executors/engine/call_log.py is, and C can write. */
typedef struct books Books;
extern PyTypeObject *mt_books_type;
int mt_books_make(PyObject *module); /* non-zero: an exception */
/* Count a call, and let its digest be compared between the ranks. */
void mt_books_note(Books *books, PyObject *call, uint64_t digest);

/* ---- Entry: where a Prepared begins, without ctypes ------------------------------------------ */

typedef struct mt_run *mt_way(struct mt_call *);
enum { AT_ONCE, BRIEFLY, WAYS }; /* of prepared.py */

typedef struct {
    PyObject_HEAD
    struct mt_call *call; /* the Prepared's, which outlives this */
    mt_way *ways[WAYS];
    int held;             /* whether they keep Python's lock */
} Entry;

extern PyTypeObject *mt_entry_type;
int mt_entry_make(PyObject *module); /* non-zero: an exception */
/* Begin the call, or go on with it; return whether it has ended well. */
int mt_go(Entry *entry, int way);
/* End what rests in the engine: `awaited`, within a moment, or whatever it is, at once. Return
 * whether that was done; without `awaited`, whether nothing rests. With the engine's lock.
 * See poll_resting and wait_resting of fast_path.py. */
int mt_settle(PyObject *engine, PyObject *seat, PyObject *awaited);
/* wait(engine, otherwise, work, timeout=None): Engine.wait, which is `otherwise`. */
PyObject *mt_wait(PyObject *module, PyObject *const *args, Py_ssize_t n);

/* ---- operands -------------------------------------------------------------------------------- */

/* Find where `x`, a tensor or an array, begins, and return how many bytes it has. -1, and perhaps
 * an exception: it is not to be reduced in place, or only Python can say. It says what the
 * functions do that `address_in` of mpitrain/executors/runners/spans.py returns. */
int64_t mt_operand(PyObject *x, void **address);
/* know_tensors(type): let mt_operand look at tensors of this type, if it can; say whether. */
PyObject *mt_know_tensors(PyObject *module, PyObject *type);

#endif
