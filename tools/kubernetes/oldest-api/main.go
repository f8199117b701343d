// Validates the CustomResourceDefinition on standard input as the API server of Kubernetes 1.30 does, the oldest
// supported version. That version estimates a higher cost for CEL rules than later ones.
package main

import (
	"context"
	"fmt"
	"io"
	"os"

	"k8s.io/apiextensions-apiserver/pkg/apis/apiextensions"
	v1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation"
	"sigs.k8s.io/yaml"
)

func validate(input io.Reader) error {
	text, err := io.ReadAll(input)
	if err != nil {
		return err
	}
	var external v1.CustomResourceDefinition
	if err := yaml.UnmarshalStrict(text, &external); err != nil {
		return err
	}
	v1.SetObjectDefaults_CustomResourceDefinition(&external)
	var internal apiextensions.CustomResourceDefinition
	err = v1.Convert_v1_CustomResourceDefinition_To_apiextensions_CustomResourceDefinition(&external, &internal, nil)
	if err != nil {
		return err
	}
	return validation.ValidateCustomResourceDefinition(context.Background(), &internal).ToAggregate()
}

func main() {
	if err := validate(os.Stdin); err != nil {
		fmt.Fprintln(os.Stderr, "Kubernetes 1.30 refuses the CRD:", err)
		os.Exit(1)
	}
	fmt.Println("Kubernetes 1.30 accepts the CRD")
}
