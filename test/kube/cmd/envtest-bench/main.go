// Command envtest-bench starts one control plane with envtest, tests a controller, and stops the control plane. The command prints
// the durations in seconds, as JSON for test/bench. TEST_ASSET_ETCD and TEST_ASSET_KUBE_APISERVER name the programs.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/log/zap"

	"github.com/keelson-io/keelson/test/kube/envtest"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "envtest-bench:", err)
		os.Exit(1)
	}
}

func run() error {
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	ctrl.SetLogger(zap.New())
	figures := os.Stdout
	os.Stdout = os.Stderr // envtest prints the servers' output to os.Stdout, where it would corrupt the JSON
	e := envtest.NewEnvironment()
	e.AttachControlPlaneOutput = true

	begin := time.Now()
	api, err := e.Start()
	if err != nil {
		return fmt.Errorf("start the control plane: %w", err)
	}
	started := time.Now()
	err = envtest.Exercise(ctx, api)
	tested := time.Now()
	if err := errors.Join(err, e.Stop()); err != nil {
		return err
	}
	return json.NewEncoder(figures).Encode(map[string]float64{
		"total": time.Since(begin).Seconds(),
		"start": started.Sub(begin).Seconds(),
		"test":  tested.Sub(started).Seconds(),
		"stop":  time.Since(tested).Seconds(),
	})
}
