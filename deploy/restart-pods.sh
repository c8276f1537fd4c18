#!/bin/sh
# restart-pods.sh [OPTION...]: restarts the pods of kubernetes/cluster.yaml, for a new image or new
# certificates. The options, such as --namespace, go to kubectl.
# It evicts each pod, so the disruption budget makes it wait while another pod is not ready.
set -eu
namespace=$(kubectl "$@" get statefulset pyesdb --output 'jsonpath={.metadata.namespace}')
pods=$(kubectl "$@" get pods --selector app=pyesdb --output 'jsonpath={.items[*].metadata.name}')
while [ -n "$pods" ]; do
    waiting=""
    for pod in $pods; do
        if output=$(
            printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$pod" |
                kubectl "$@" create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" --filename - 2>&1
        ); then
            echo "$pod is restarting."
        elif echo "$output" | grep -q TooManyRequests; then
            waiting="$waiting $pod"
        else
            echo "$pod was not restarted: $output" >&2
            exit 1
        fi
    done
    pods=$waiting
    if [ -n "$pods" ]; then
        echo "Waiting until all other pods are ready, to restart:$pods"
        sleep 5
    fi
done
budget() {
    kubectl "$@" get poddisruptionbudget pyesdb --output 'jsonpath={.status.disruptionsAllowed}'
}
while allowed=$(budget "$@") || exit; [ "$allowed" = 0 ]; do
    sleep 2
done
echo "All pods are ready."
