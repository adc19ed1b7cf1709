"""The web console, `kvorum console`. It is a client of one store, and needs the extra `console`.

    server.py          listens on a port, and runs the application until it is stopped
    app.py             collects the routes of all pages, and shows errors as pages
    gate.py            the security rules, which every request passes first
    context.py         what a page needs: the store, templates, forms and redirects
    flag_form.py       the form for the rules of a flag, which saves only the edited fields
    monitor.py         notices outages, and keeps the readings for the charts
    namespace_list.py  keeps the namespaces for the switch and their page
    formats.py         numbers, sizes and times for people
    text.py            keys and values as text, without secrets
    msgpack_values.py  shows MessagePack as JSON
    session_keys.py    recognizes the keys of sessions
    records/           the logic of the pages "Keys" and "Record"
    pages/             one module for each page
    templates/         base.html, the macros in parts.html, and the templates of the pages
    static/            the style sheet and the scripts, which are served as they are

Rules of this package:

- It uses only the public API, with the credentials of the user who has started it.
- A GET request changes no data. The gate relies on this to enforce `--read-only`.
- A form changes only what its page has shown. Otherwise it stops, and says what has changed.
- After an action, the user is on the list from which they came, or has a link to it.
- Typed text survives a reload, Back and each error. console.js keeps it.
- A page refreshes itself, or shows the time at which it was read.
- No refresh moves the row that has the pointer or the keyboard's focus.
- What a list hides, the page of the record, job, flag or stream hides too, until a click.
- Text from the store is never markup. Templates escape it, and do not use the filter `safe`.
- Templates have no inline scripts or styles, because the content security policy forbids them.
"""
