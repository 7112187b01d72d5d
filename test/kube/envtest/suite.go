package envtest

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/config"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"

	"github.com/keelson-io/keelson/test/kit/await"
)

// waitTimeout limits every wait. It is generous because the machine may be busy.
const waitTimeout = 3 * time.Minute

// NewEnvironment returns a control plane that is not started yet. TEST_ASSET_ETCD and TEST_ASSET_KUBE_APISERVER name its programs.
func NewEnvironment() *envtest.Environment {
	e := &envtest.Environment{UseExistingCluster: new(false), ControlPlaneStartTimeout: waitTimeout, ControlPlaneStopTimeout: waitTimeout}
	// Without this flag kube-apiserver needs a default route. Nothing connects to the address (RFC 5737).
	e.ControlPlane.GetAPIServer().Configure().Set("advertise-address", "192.0.2.1")
	return e
}

// Exercise runs the controller on an empty control plane, and checks that the controller creates, updates and restores a secret.
// The controller has stopped when Exercise returns.
func Exercise(ctx context.Context, api *rest.Config) error {
	manager, err := ctrl.NewManager(api, ctrl.Options{
		Metrics:    metrics.Options{BindAddress: "0"},
		Controller: config.Controller{SkipNameValidation: new(true)}, // one process may call Exercise several times
	})
	if err != nil {
		return fmt.Errorf("create the manager: %w", err)
	}
	if err := addMirror(manager); err != nil {
		return fmt.Errorf("add the controller: %w", err)
	}
	uncached, err := client.New(api, client.Options{})
	if err != nil {
		return fmt.Errorf("create a client: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return manager.Start(ctx) })
	group.Go(func() error {
		defer cancel()
		return checkMirror(ctx, uncached)
	})
	return group.Wait()
}

func checkMirror(ctx context.Context, c client.Client) error {
	const name = "mirrored"
	if err := c.Create(ctx, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name}}); err != nil {
		return fmt.Errorf("create the namespace: %w", err)
	}
	source := &corev1.ConfigMap{
		ObjectMeta: metav1.ObjectMeta{Namespace: name, Name: name, Labels: map[string]string{mirrorLabel: "true"}},
		Data:       map[string]string{"key": "first"},
	}
	var secret corev1.Secret
	mirrored := func(ctx context.Context) error {
		if err := c.Get(ctx, client.ObjectKeyFromObject(source), &secret); err != nil {
			return err
		}
		if got, want := string(secret.Data["key"]), source.Data["key"]; got != want {
			return fmt.Errorf("the secret has %q, want %q", got, want)
		}
		return nil
	}
	if err := c.Create(ctx, source); err != nil {
		return fmt.Errorf("create the config map: %w", err)
	}
	if err := await.Poll(ctx, "the new secret", mirrored); err != nil {
		return err
	}
	source.Data["key"] = "second"
	if err := c.Update(ctx, source); err != nil {
		return fmt.Errorf("update the config map: %w", err)
	}
	if err := await.Poll(ctx, "the updated secret", mirrored); err != nil {
		return err
	}
	if err := c.Delete(ctx, &secret); err != nil {
		return fmt.Errorf("delete the secret: %w", err)
	}
	return await.Poll(ctx, "the restored secret", mirrored)
}
