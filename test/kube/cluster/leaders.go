package cluster

import (
	"context"
	"fmt"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
)

// Leader is the state of the lease by which a component elects its leader.
type Leader struct {
	Holder  string
	Renewed time.Time
}

// Leaders returns the leaders of kube-controller-manager and kube-scheduler, by component. It fails if one of them has none.
func Leaders(ctx context.Context, client kubernetes.Interface) (map[string]Leader, error) {
	leaders := map[string]Leader{}
	for _, name := range []string{"kube-controller-manager", "kube-scheduler"} {
		lease, err := client.CoordinationV1().Leases(metav1.NamespaceSystem).Get(ctx, name, metav1.GetOptions{})
		if err != nil {
			return nil, fmt.Errorf("read the lease of %s: %w", name, err)
		}
		spec := lease.Spec
		if spec.HolderIdentity == nil || *spec.HolderIdentity == "" || spec.RenewTime == nil {
			return nil, fmt.Errorf("%s has no leader", name)
		}
		leaders[name] = Leader{*spec.HolderIdentity, spec.RenewTime.Time}
	}
	return leaders, nil
}
