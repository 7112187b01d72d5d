package envtest

import (
	"context"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

// mirrorLabel marks the config maps that the controller copies to a secret.
const mirrorLabel = "example.com/mirror"

// mirror is a controller. For each config map with mirrorLabel, it maintains a secret with the same name and data.
type mirror struct{ client client.Client }

func addMirror(manager ctrl.Manager) error {
	return ctrl.NewControllerManagedBy(manager).For(&corev1.ConfigMap{}).Owns(&corev1.Secret{}).Complete(mirror{manager.GetClient()})
}

// Reconcile is called when a config map or its secret has changed.
func (m mirror) Reconcile(ctx context.Context, request ctrl.Request) (ctrl.Result, error) {
	var source corev1.ConfigMap
	if err := m.client.Get(ctx, request.NamespacedName, &source); err != nil {
		return ctrl.Result{}, client.IgnoreNotFound(err)
	}
	if source.Labels[mirrorLabel] != "true" {
		return ctrl.Result{}, nil
	}
	secret := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Namespace: source.Namespace, Name: source.Name}}
	_, err := ctrl.CreateOrUpdate(ctx, m.client, secret, func() error {
		secret.Data = map[string][]byte{}
		for key, value := range source.Data {
			secret.Data[key] = []byte(value)
		}
		return ctrl.SetControllerReference(&source, secret, m.client.Scheme())
	})
	return ctrl.Result{}, err
}
