"""Sessions whose fields are logins, so that the change of such a field needs a new token.

    history.py   what each token may see; no I/O
    visit.py     the reads and transactions of one request

The *current token* is an ordinary token of `SessionStore`, which all versions and languages read.
A browser sends several requests with it. The store cannot tell them from the requests of another
person who knows the token. Therefore a change belongs to the receiver of its response:

    request with T0 sets a     its response has the new token T1     T0 sees {}, T1 sees {a}
    request with T0 sets b     its response has the receipt R        T1 with R sees {a, b}
    request with T1 and R      its response has the new token T2     T2 sees {a, b}

Rules of this package:

- Only a change of a *login field* needs a new token. If the program names none, every field is one.
  If it names a *user field*, all tokens share the other fields, and need no receipts for them.
- An *earlier token* sees the data that it had. It ends RETIRED_SECONDS after it was replaced. If
  its successor was never used, the response may have been lost, and the earlier token stays valid.
- A request with an earlier token gets a *receipt* for its change, and no token. A token has one
  successor, so the order of the responses does not matter. A receipt without a token is useless.
- Removing a field, or setting it to None, *withdraws* it from all tokens, because this can be a
  log-out. A request that has read the field earlier cannot restore it.
- With a user field, the tokens show at most one user, under whom the index lists the session. The
  life record has the user of the current token, and names the field as "user_field". Each visit
  corrects this record, because other programs change only the data.
- The history is one of the records of the session, so each log-out deletes it. It names the current
  token, so `SessionStore.rotate` makes it invalid.
"""
