// A route that runs the jobs of the queue "emails", which `kvorum queue work` posts to it.
// README.md explains how to run it.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

const maxValueBytes = 25 << 20

func emails(webhook *standardwebhooks.Webhook) http.HandlerFunc {
	return func(response http.ResponseWriter, request *http.Request) {
		body, err := io.ReadAll(http.MaxBytesReader(response, request.Body, maxValueBytes))
		if err != nil || webhook.Verify(body, request.Header) != nil {
			http.Error(response, "the signature is not valid", http.StatusUnauthorized)
			return
		}
		var email struct{ To string }
		if err := json.Unmarshal(body, &email); err != nil {
			http.Error(response, err.Error(), http.StatusGone) // another attempt would fail too
			return
		}
		fmt.Println("sending to", email.To)
		response.WriteHeader(http.StatusNoContent)
	}
}

func main() {
	secret, err := os.ReadFile(cmp.Or(os.Getenv("JOB_SECRET_FILE"), "job-secret"))
	if err != nil {
		log.Fatal(err)
	}
	webhook, err := standardwebhooks.NewWebhook(strings.TrimSpace(string(secret)))
	if err != nil {
		log.Fatal(err)
	}
	http.Handle("POST /jobs/emails", emails(webhook))
	server := &http.Server{Addr: "127.0.0.1:" + cmp.Or(os.Getenv("PORT"), "3000")}
	stopping, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	go func() {
		if err := server.ListenAndServe(); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()
	<-stopping.Done()
	// Running jobs get their responses. New ones wait in the queue.
	if err := server.Shutdown(context.Background()); err != nil {
		log.Fatal(err)
	}
}
