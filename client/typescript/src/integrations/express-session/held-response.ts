// Lets a session store answer before express-session decides about the cookie.
//
// express-session sends the headers first, and saves the session afterwards. A slow response would
// then give the browser the ID of an ended session, in place of the one that a login has just set.
import type { ServerResponse } from "node:http";

/** Sends the response. It is called once, and synchronously runs the `end` of express-session. */
type Release = () => void;

/** Answers with the status 500 if `problemOf` returns a message when the application ends it. */
export function guardResponse(response: ServerResponse, problemOf: () => string | undefined): void {
  const end = response.end;
  response.end = ((...given: Parameters<typeof end>) => {
    const problem = problemOf();
    if (problem === undefined) return end.apply(response, given);
    process.emitWarning(problem);
    if (response.headersSent) return response.destroy();
    for (const name of response.getHeaderNames()) response.removeHeader(name);
    Object.assign(response, { statusCode: 500, statusMessage: "" });
    response.setHeader("Content-Type", "text/plain");
    response.setHeader("Content-Length", Buffer.byteLength(problem));
    return end.call(response, problem, "utf8");
  }) as typeof end;
}

/**
 * Calls `hold` when the application ends a response. Meanwhile, the response counts as sent, and
 * later changes of its status and headers have no effect.
 */
export function holdResponse(response: ServerResponse, hold: (release: Release) => void): void {
  const end = response.end;
  let isHeld = false;
  response.end = ((...given: Parameters<typeof end>) => {
    if (isHeld) return response;
    const [{ statusCode, statusMessage }, headers] = [response, response.getHeaders()];
    isHeld = true;
    Object.defineProperty(response, "headersSent", { value: true, configurable: true });
    hold(() => {
      isHeld = false;
      Reflect.deleteProperty(response, "headersSent");
      try {
        Object.assign(response, { statusCode, statusMessage });
        const names = Object.keys({ ...headers, ...response.getHeaders() });
        for (const name of response.headersSent ? [] : names) {
          const value = headers[name];
          if (value === undefined) response.removeHeader(name);
          else if (value !== response.getHeader(name)) response.setHeader(name, value);
        }
        end.apply(response, given);
      } catch (error) {
        // The caller of `end` has returned, so only the connection can report the error.
        process.emitWarning(`a response was not sent: ${error}`);
        // express-session ends the response again after its save, where nobody catches an error.
        Object.assign(response, { statusCode: 500, statusMessage: "" });
        response.destroy();
      }
    });
    return response;
  }) as typeof end;
}
