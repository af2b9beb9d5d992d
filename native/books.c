/* Books: of the extension module `again`. See again.h. */
#include "again.h"

#include <stddef.h>
#include <structmember.h>

#define LAST 32 /* HISTORY of call_log.py */

struct books {
    PyObject_HEAD
    unsigned long long place, digest;
    PyObject *last[LAST]; /* strings: the call in place p at p % LAST */
};

PyTypeObject *mt_books_type;

static void add(Books *self, PyObject *call)
{
    PyObject **here = self->last + self->place++ % LAST, *before = *here;
    Py_INCREF(call);
    *here = call;
    Py_XDECREF(before);
}

static void compare(Books *self, uint64_t value) /* as `mix` of control.py does */
{
    self->digest = (self->digest * 1099511628211u + value + 1) & 0x3FFFFFFFFFFFFFFF;
}

void mt_books_note(Books *books, PyObject *call, uint64_t digest)
{
    add(books, call);
    compare(books, digest);
}

static PyObject *books_add(PyObject *self, PyObject *call)
{
    add((Books *)self, call);
    return PyLong_FromUnsignedLongLong(((Books *)self)->place - 1);
}

static PyObject *books_compare(PyObject *self, PyObject *digest)
{
    unsigned long long value = PyLong_AsUnsignedLongLong(digest);
    if (PyErr_Occurred()) return NULL;
    compare((Books *)self, value);
    Py_RETURN_NONE;
}

static PyObject *books_last(PyObject *self, PyObject *none)
{
    Books *books = (Books *)self;
    PyObject *found = PyDict_New();
    unsigned long long place = books->place > LAST ? books->place - LAST : 0;
    (void)none;
    for (; found && place < books->place; place++) {
        PyObject *key = PyLong_FromUnsignedLongLong(place);
        if (!key || PyDict_SetItem(found, key, books->last[place % LAST])) Py_CLEAR(found);
        Py_XDECREF(key);
    }
    return found;
}

static void books_free(PyObject *self)
{
    PyTypeObject *type = Py_TYPE(self);
    for (int i = 0; i < LAST; i++) Py_XDECREF(((Books *)self)->last[i]);
    ((freefunc)PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
}

int mt_books_make(PyObject *module)
{
    static PyMethodDef methods[] = {{"add", books_add, METH_O, NULL},
                                    {"compare", books_compare, METH_O, NULL},
                                    {"last", books_last, METH_NOARGS, NULL},
                                    {0}};
    static PyMemberDef members[] = {
        {"place", T_ULONGLONG, offsetof(Books, place), READONLY, NULL},
        {"digest", T_ULONGLONG, offsetof(Books, digest), READONLY, NULL},
        {0}};
    PyType_Slot slots[] = {{Py_tp_methods, methods}, {Py_tp_members, members},
                           {Py_tp_dealloc, books_free}, {0, NULL}};
    PyType_Spec spec = {"mpitrain.Books", sizeof(Books), 0, Py_TPFLAGS_DEFAULT, slots};
    mt_books_type = (PyTypeObject *)PyType_FromSpec(&spec);
    return !mt_books_type || PyModule_AddObjectRef(module, "Books", (PyObject *)mt_books_type);
}
