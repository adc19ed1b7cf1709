// This file is a part of each load program. It measures calls as common.py does.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"sync"
	"syscall"
	"time"
)

const (
	connections = 16
	callTimeout = 20 * time.Second
	errorPause  = 10 * time.Millisecond
)

// figure has the fields of Figure in common.py.
type figure struct {
	Took       []float64 `json:"took"`
	Seconds    float64   `json:"seconds"`
	Calls      int       `json:"calls"`
	Errors     int       `json:"errors"`
	CPUSeconds float64   `json:"cpu_seconds"`
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

// measure lets each worker make one call at a time, and prints a figure. The first fifth of the
// time is the warm-up.
func measure(workers int, seconds string, call func(ctx context.Context, worker int) error) {
	var result figure
	var lastError error
	var lock sync.Mutex
	var running sync.WaitGroup
	start, duration := time.Now(), must(time.ParseDuration(seconds+"s"))
	begin, end := start.Add(duration/5), start.Add(duration)
	for worker := range workers {
		running.Go(func() {
			for ended := start; ended.Before(end); {
				started := ended
				ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
				err := call(ctx, worker)
				cancel()
				if err != nil {
					time.Sleep(errorPause)
				}
				ended = time.Now()
				lock.Lock()
				result.Calls++
				if err != nil {
					result.Errors++
					lastError = err
				} else if !ended.Before(begin) {
					result.Took = append(result.Took, ended.Sub(started).Seconds())
				}
				lock.Unlock()
			}
		})
	}
	running.Wait()
	if len(result.Took) == 0 {
		log.Fatal(lastError)
	}
	result.Seconds = time.Since(begin).Seconds()
	var usage syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	result.CPUSeconds = time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
	json.NewEncoder(os.Stdout).Encode(result)
}
